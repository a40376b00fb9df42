"""Only a write that can hold the weights counts as the program's own save."""

import os
from pathlib import Path

import pytest

from unbroken.worker.job_files.current import before_native_write

WEIGHTS = bytes(4000)


def write(path, content=WEIGHTS):
    Path(path).parent.mkdir(exist_ok=True)
    Path(path).write_bytes(content)


def write_natively(path):
    Path(path).parent.mkdir(exist_ok=True)
    written = before_native_write(path)
    with open(os.fsencode(path), "wb") as file:  # the hooks pass such a name by
        file.write(WEIGHTS)
    written()


def append():
    with open("tokens.bin", "ab") as file:
        file.write(WEIGHTS)


class Cached:
    def __getitem__(self, index):
        write(f"{index}.pt")


SAVES = {
    "by its name": lambda: write("last.pt"),
    "in half precision": lambda: write("last.pt", WEIGHTS[:2000]),
    "in shards": lambda: [write(f"step-5/{shard}.safetensors", bytes(500)) for shard in range(8)],
    "by torch.save": lambda: write_natively("latest"),
    "renamed": lambda: (write("partial"), os.replace("partial", "last.pt")),
    "in a renamed folder": lambda: (write_natively("partial/model"), os.rename("partial", "best")),
}
OTHERS = {
    "a log": lambda: Path("train.log").write_text("row\n" * 4000),
    "a binary log": append,
    "a status": lambda: write("status.pkl", bytes(50)),
    "a renamed status": lambda: (write("partial"), os.replace("partial", "status.json")),
    "an image": lambda: write("sample.png"),
    "a dataset's cache": lambda: Cached()[3],
    "a removed file": lambda: (write("last.pt"), os.remove("last.pt")),
}


def has_saved(job):
    return job.record.call(job.files.own_saves.is_newer, len(WEIGHTS))


@pytest.mark.parametrize("name", SAVES | OTHERS)
def test_what_counts_until_the_next_checkpoint(job, name):
    with job.start():
        write("initial.pt")
        job.train()
        assert not has_saved(job)
        (SAVES | OTHERS)[name]()
        assert [has_saved(job) for _ in range(3)] == [name in SAVES] * 3
        job.files.own_saves.forget()
        assert not has_saved(job)


def test_a_file_that_is_still_being_written_counts_later(job):
    with job.start():
        job.train()
        with open("last.pt", "wb") as file:
            assert not has_saved(job)
            file.write(WEIGHTS)
        assert has_saved(job)
