"""Export a checkpoint atomically to a new file or folder. Nothing is overwritten."""

from __future__ import annotations

import os
import shutil
from collections import ChainMap
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal, get_args

from msgspec import Struct

from unbroken.checkpoint import reader
from unbroken.core.errors import Damaged, Permanent, Refused
from unbroken.core.host.os import publish, sync_directory
from unbroken.core.journal.records import CommitEntry, Loss, Piece
from unbroken.core.ports import Buffer, Nonces, failpoint
from unbroken.core.readable import progress
from unbroken.store.commits.quantise import in_words
from unbroken.store.logs.log import is_exact
from unbroken.store.model_files import ModelFiles, read_model_files
from unbroken.store.repository import Repository

Format = Literal["safetensors", "torch", "megatron"]


class Export(Struct, frozen=True, kw_only=True):
    """The result of an export: the new `path`, its `files`, and `notes` with caveats for loading
    them.
    """

    path: str
    files: list[str]
    step: int
    generation: int
    root: str
    notes: list[str]


def export(
    repository: Repository,
    root: str,
    step: int | None,
    target: str,
    format: str,
    *,
    lossy: bool = False,
    optimizer: bool = False,
    nonces: Nonces,
) -> Export:
    """Implement `Archive.export`: write under a temporary name, then publish as `target`.

    `root` is the run's folder, which must not contain `target`.
    """
    target = check_request(target, format, root)
    from unbroken.state import portable, pretrained
    from unbroken.state.megatron import export as megatron

    def use(commit: CommitEntry) -> Mapping[str, tuple[Piece, Buffer]]:
        progress.begin(f"Reading step {commit.step}", commit.size_bytes, "bytes")
        if format != "megatron":
            records = reader.read_commit(repository, commit, megatron.is_record)
            # The optimizer has most of the bytes, so skip it if it is unwanted and its pointer is
            # known. That is so for a training run, which has "units", but not for a Store.
            is_run = "units" in repository.facts.options and not megatron.is_of_megatron(records)
            unread = (portable.OPTIMIZER_STATE,) if is_run and not optimizer else ()
            return reader.read_commit(
                repository,
                commit,
                lambda stored: (
                    (portable.is_needed(stored) or megatron.is_record(stored))
                    and not stored.piece.pointer.startswith(unread)
                ),
            )
        # Such a model may not fit into memory, so its blocks are read as they are written.
        return ChainMap(
            reader.read_commit(repository, commit, megatron.is_record),
            reader.on_demand(repository, commit),  # type: ignore[arg-type]
        )

    found = reader.find(repository, step, use, lossy=lossy)
    progress.begin(f"Writing {os.path.basename(target)}")
    parts: dict[str, Any] = {}
    if format == "megatron":
        if not megatron.is_of_megatron(found.value):
            raise Refused(
                "the format 'megatron' is for the run of an attached Megatron-LM job: choose "
                "'safetensors' or 'torch'"
            )
        notes = [megatron.NO_RANK_STATE]
    elif megatron.is_of_megatron(found.value):
        parts, notes = megatron.whole_state(found.value), [megatron.OWN_KEYS]
    else:
        parts, notes = portable.state_dicts(found.value, with_optimizer=optimizer)
    if not optimizer:
        parts = portable.without_optimizers(parts)
    notes += [f"passed over: {bad}" for bad in found.passed_over]
    commit = found.commit
    notes += (
        [f"quantised, not what was saved: {in_words(commit.loss)}"]
        if isinstance(commit.loss, Loss) and not is_exact(commit)
        else []
    )
    source = {
        "step": commit.step,
        "generation": commit.generation,
        "lineage": repository.lineage,
        "root": commit.state_root,
    }
    folder, name = os.path.split(target)
    temporary = os.path.join(folder, f".{name[:100]}.tmp-{nonces.nonce()}")
    try:
        if format == "torch":
            portable.write_torch(parts, temporary)
            files = [name]
        elif format == "megatron":
            os.mkdir(temporary)
            files = megatron.write_checkpoint(found.value, temporary)
            sync_directory(temporary)
        else:
            os.mkdir(temporary)
            is_adapter = portable.is_of_peft(found.value, parts)
            beside: dict[str, bytes] = {}
            if (model := _model_files(repository, notes)) is not None:
                parts, beside = pretrained.as_pretrained(model, parts, notes, is_adapter=is_adapter)
            if is_adapter:
                files = portable.write_peft(found.value, parts, temporary, source, notes)
            else:
                files = portable.write_safetensors(parts, temporary, source | {"notes": notes})
            files += pretrained.write_files(beside, temporary)
            sync_directory(temporary)
        failpoint("export.written")
        _publish(temporary, target)
    except OSError as error:
        raise Permanent(f"{target}: {error.strerror or error}") from error
    finally:
        _remove(temporary)
    sync_directory(folder)
    return Export(
        path=target,
        files=files,
        step=commit.step,
        generation=commit.generation,
        root=commit.state_root,
        notes=notes,
    )


def _model_files(repository: Repository, notes: list[str]) -> ModelFiles | None:
    try:
        return read_model_files(repository.tier)
    except Damaged as error:
        notes.append(f"the configuration and the tokenizer are left out: {error}")
        return None


def check_request(target: str, format: str, root: str) -> str:
    """Return the absolute target for the run in `root`. Raises ValueError or Refused."""
    if format not in get_args(Format):
        raise ValueError(f"format={format!r}: give 'safetensors', 'torch' or 'megatron'")
    target = os.path.abspath(target)
    folder = os.path.dirname(target)
    if os.path.lexists(target):
        raise Refused(f"{target}: already exists: choose a new name")
    if not os.path.isdir(folder):
        raise ValueError(f"{target}: its folder {folder} does not exist: create it first")
    inside = os.path.realpath(folder) + os.sep
    if inside.startswith(os.path.realpath(root).rstrip(os.sep) + os.sep):
        raise Refused(f"{target}: is inside the run's folder: choose a path outside it")
    return target


def _publish(temporary: str, target: str) -> None:
    """Give the export its final name, unless that now exists."""
    try:
        if os.path.isdir(temporary):
            # This fails if the target exists, unless it is an empty folder, so nothing is lost.
            os.rename(temporary, target)
        else:
            publish(temporary, target)
    except OSError as error:
        if os.path.lexists(target):
            raise Refused(
                f"{target}: was created by another process during the export: choose a new name"
            ) from error
        raise


def _remove(temporary: str) -> None:
    with suppress(FileNotFoundError):
        if os.path.isdir(temporary):
            shutil.rmtree(temporary)
        else:
            os.unlink(temporary)
