"""Create the Store folder of an import atomically. Does not import torch."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from msgspec import Struct

from unbroken.checkpoint.writer import CheckpointWriter
from unbroken.core.errors import Refused
from unbroken.core.host.os import sync_directory
from unbroken.core.ports import Clock, Nonces, failpoint
from unbroken.core.readable import progress
from unbroken.store.packs.parts import AnyPart
from unbroken.store.tiers.disk import DiskTier


class Imported(Struct, frozen=True, kw_only=True):
    """The result of an import: a checkpoint of `step` in the folder `path`.

    `taken` lists the parts that `Run(start_from=)` can use, `left_over` those stored but not
    recognised, and `not_stored` the rest.
    """

    path: str
    source: str
    format: str
    step: int
    root: str
    num_tensors: int
    size_bytes: int
    taken: list[str]
    left_over: list[str]
    not_stored: list[str]
    notes: list[str]


def write_folder(
    directory: str,
    step: int,
    parts: Sequence[AnyPart],
    origin: Mapping[str, Any],
    *,
    clock: Clock,
    nonces: Nonces,
) -> str:
    """Create `directory` with one milestone of `step`, and return its state root.

    A failure leaves nothing.
    """
    folder, name = os.path.split(directory)
    temporary = os.path.join(folder, f".{name[:100]}.tmp-{nonces.nonce()}")
    progress.begin(f"Writing {name}", unit="bytes")
    try:
        saving = CheckpointWriter.open(
            DiskTier(temporary), clock, nonces, facts={"imported": origin}
        )
        try:
            saving.save(step, parts, milestone=True, base=None, loaded_root="")
            last = saving.last
        finally:
            saving.release()
        assert last is not None
        failpoint("import.written")
        _publish(temporary, directory)
    finally:
        with suppress(FileNotFoundError):
            shutil.rmtree(temporary)
    sync_directory(folder)
    return last.state_root


def new_folder(directory: str) -> str:
    """Return the absolute path of a folder to create.

    Raises Refused if it is in use, and ValueError if its parent is missing.
    """
    directory = os.path.abspath(directory)
    if os.path.lexists(directory) and not (
        os.path.isdir(directory) and not os.path.islink(directory) and not os.listdir(directory)
    ):
        raise Refused(
            f"{directory}: already exists, and nothing is overwritten: choose a new folder"
        )
    if not os.path.isdir(os.path.dirname(directory)):
        raise ValueError(
            f"{directory}: its folder {os.path.dirname(directory)} does not exist: create it first"
        )
    return directory


def _publish(temporary: str, directory: str) -> None:
    try:
        os.rename(temporary, directory)  # replaces only an empty folder
    except OSError as error:
        if os.path.lexists(directory):
            raise Refused(
                f"{directory}: was created in the meantime, and nothing is overwritten: choose a "
                "new folder"
            ) from error
        raise
