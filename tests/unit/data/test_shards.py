"""Lists of shards in the usual formats, read in stripes by Hugging Face's library: each row once
per pass, at any number of ranks.
"""

from __future__ import annotations

import io
import json
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow
import pytest
from datasets import IterableDataset, load_dataset
from datasets.distributed import split_dataset_by_node
from pyarrow import parquet
from torchdata.stateful_dataloader import StatefulDataLoader

from tests.rigs.sources import shuffled_rows
from tests.rigs.stripes import UNITS, lives
from unbroken.training.run_loop.data.stripes import Stripes

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated:UserWarning"),
]
NUM_SHARDS, ROWS, SIZE = 8, 12, 4
NUM = NUM_SHARDS * ROWS


def write_json(file: Path, ids: range) -> None:
    file.write_text("".join(json.dumps({"i": i}) + "\n" for i in ids))


def write_parquet(file: Path, ids: range) -> None:
    parquet.write_table(pyarrow.table({"i": list(ids)}), file, row_group_size=5)


def write_tar(file: Path, ids: range) -> None:
    """As webdataset has them: the files of a sample follow each other and have its name."""
    with tarfile.open(file, "w") as tar:
        for i in ids:
            for suffix, text in (("cls", str(i)), ("txt", f"sample {i}")):
                member = tarfile.TarInfo(f"{i:05d}.{suffix}")
                member.size = len(text)
                tar.addfile(member, io.BytesIO(text.encode()))


def plain(rows: IterableDataset) -> Any:
    return rows.batch(SIZE).with_format("torch")


def loader(num_workers: int) -> Callable[[IterableDataset], Any]:
    return lambda rows: StatefulDataLoader(
        rows.with_format("torch"), batch_size=SIZE, num_workers=num_workers
    )


@pytest.mark.parametrize(
    ("kind", "write", "batches"),
    [
        ("json", write_json, plain),
        ("parquet", write_parquet, loader(0)),
        ("webdataset", write_tar, loader(1)),
    ],
    ids=["json", "parquet-torchdata", "tar-workers"],
)
def test_I7_shards_are_read_once_per_pass_at_any_number_of_ranks(
    tmp_path: Path, kind: str, write: Any, batches: Any
) -> None:
    files = [tmp_path / f"{shard}.{kind}" for shard in range(NUM_SHARDS)]
    for shard, file in enumerate(files):
        write(file, range(shard * ROWS, (shard + 1) * ROWS))

    def stripes() -> Stripes:
        rows = load_dataset(
            kind, data_files=[str(file) for file in files], split="train", streaming=True
        )
        if kind == "webdataset":
            rows = rows.map(
                lambda row: {"i": row["cls"]}, remove_columns=["__key__", "__url__", "cls", "txt"]
            )
        rows = rows.map(shuffled_rows, batched=True, batch_size=5, with_indices=True)
        return Stripes(
            lambda unit, units: batches(split_dataset_by_node(rows, unit, units)), units=UNITS
        )

    steps = NUM // SIZE // UNITS
    whole = lives((1, 2 * steps), make=stripes)
    assert lives((3, 4), (2, steps), (4, 2 * steps), make=stripes) == whole
    first, second = (
        [i for step, _, ids in whole if (step > steps) == later for i in ids]
        for later in (False, True)
    )
    assert sorted(first) == sorted(second) == list(range(NUM))
    assert first != second


def test_I7_fewer_files_than_stripes_are_no_reason_to_lose_rows(tmp_path: Path) -> None:
    """Each stripe then reads all files, and what counts its rows must be its own where a rank has
    several.
    """
    files = [tmp_path / f"{shard}.json" for shard in range(3)]
    for shard, file in enumerate(files):
        write_json(file, range(shard * 2 * ROWS, (shard + 1) * 2 * ROWS))

    def stripes() -> Stripes:
        rows = load_dataset(
            "json", data_files=[str(file) for file in files], split="train", streaming=True
        )
        rows = rows.map(shuffled_rows, batched=True, batch_size=5, with_indices=True)
        return Stripes(
            lambda unit, units: loader(0)(split_dataset_by_node(rows, unit, units)), units=UNITS
        )

    whole = lives((1, 7), make=stripes)
    assert lives((1, 2), (2, 3), (1, 7), make=stripes) == whole
