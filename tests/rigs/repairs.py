"""The folder of `repairable.py`: its data, its fault, and what it has trained on."""

import json

import torch

import unbroken
from tests.rigs.attached import UNMODIFIED

SCRIPT = UNMODIFIED / "repairable.py"
DRIVERS = ("trainer", "lightning", "loop", "accelerate")
LOOPS = DRIVERS[2:]


class Folder:
    def __init__(self, path, num_rows):
        self.path, self.script = path, path / "train.py"
        (path / "data").mkdir(parents=True)
        self.script.write_text(SCRIPT.read_text())
        self.add(range(num_rows))

    def add(self, rows):
        for row in rows:
            self.file_of(row).write_text(str(row))

    def file_of(self, row):
        return self.path / "data" / f"{row:03}"

    def edit(self, old, new):
        assert old in self.script.read_text()
        self.script.write_text(self.script.read_text().replace(old, new))

    def run_out_of_memory_after(self, num_updates):
        (self.path / "fault").write_text(str(num_updates))

    def give_memory(self):
        (self.path / "fault").unlink()

    def updates(self, num_ranks=1):
        """Return the rows of each update, over all ranks."""
        of_ranks = []
        for rank in range(num_ranks):
            of_ranks.append([[]])
            for entry in map(json.loads, (self.path / f"seen.{rank}").read_text().splitlines()):
                if entry == "update":
                    of_ranks[-1].append([])
                else:
                    of_ranks[-1][-1] += entry
        return [rows_of(of_update) for of_update in zip(*of_ranks, strict=True)][:-1]

    def weights(self):
        return torch.tensor(json.loads((self.path / "weights").read_text()))

    def certificate(self):
        return unbroken.open(self.path / "run").certify()


def rows_of(updates):
    return sorted(row for rows in updates for row in rows)


def num_repeated(updates):
    return len(rows_of(updates)) - len(set(rows_of(updates)))
