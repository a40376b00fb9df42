"""Store the files that `from_pretrained` needs besides the weights, for `unbroken export`.

They are a transformers model's configuration and its tokenizer. A tokenizer has up to tens of
megabytes and does not change in training, so the files are no part of a snapshot. The run folder
has them once, as a zip archive.
"""

from __future__ import annotations

import io
import os
import zipfile
from collections.abc import Mapping
from typing import NamedTuple

from unbroken.core.errors import Damaged
from unbroken.core.ports import Tier
from unbroken.store import paths
from unbroken.store.tiers.traits import replace_object, size_of

CONFIG = "config.json"

_PREFIX = ".prefix"


class ModelFiles(NamedTuple):
    """The content of each file, by its relative path.

    Attributes:
        prefix: What precedes the configured model's names in the state dict, such as "model." if a
            LightningModule holds it.
    """

    files: Mapping[str, bytes]
    prefix: str = ""


def has_model_files(tier: Tier) -> bool:
    return size_of(tier, paths.MODEL_FILES) is not None


def write_model_files(tier: Tier, model: ModelFiles) -> None:
    """Replace the stored files. Raises OSError or StoreError."""
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w") as archive:
        for name, content in {**model.files, _PREFIX: model.prefix.encode()}.items():
            archive.writestr(zipfile.ZipInfo(name), content)
    replace_object(tier, paths.MODEL_FILES, [data.getvalue()])


def read_model_files(tier: Tier) -> ModelFiles | None:
    """Return the stored files, or None if the run has none. Raises Damaged."""
    if not has_model_files(tier):
        return None
    try:
        with zipfile.ZipFile(io.BytesIO(tier.read(paths.MODEL_FILES))) as archive:
            files = {one.filename: archive.read(_checked(one)) for one in archive.infolist()}
        prefix = files.pop(_PREFIX).decode()
    except (zipfile.BadZipFile, EOFError, KeyError, RuntimeError, ValueError) as error:
        raise Damaged(paths.MODEL_FILES, f"cannot be read ({error})") from error
    return ModelFiles(files, prefix)


def _checked(entry: zipfile.ZipInfo) -> zipfile.ZipInfo:
    """Raise ValueError for an entry that would leave the export's folder, or may expand a lot."""
    parts = entry.filename.split("/")
    if {"", os.curdir, os.pardir}.intersection(parts) or entry.compress_type != zipfile.ZIP_STORED:
        raise ValueError(f"it has the unexpected entry {entry.filename!r}")
    return entry
