"""The stored form of what a script had assigned to a dataset when its persistent workers started.

`python -m tests.golden.test_worker_copies` wrote worker_copies.json.
"""

import json
from pathlib import Path

from torch.utils.data import DataLoader, Dataset

from unbroken.data.worker_copies import WorkerCopies
from unbroken.state.packing import decode, encode

GOLDEN = Path(__file__).with_name("worker_copies.json")


class Rows(Dataset):
    def __init__(self):
        self.level, self.size, self.transform = 1.0, 8, abs

    def __len__(self):
        return 2


def test_workers_start_with_the_stored_values():
    copies = WorkerCopies(DataLoader(rows := Rows()))
    later = {"level": 0.25, "size": 16, "transform": round}
    vars(rows).update(later)
    with copies.as_at_first_start(decode(bytes.fromhex(json.loads(GOLDEN.read_text())))):
        assert vars(rows) == {"level": 0.5, "size": 8, "transform": round}
    assert vars(rows) == later


if __name__ == "__main__":
    copies = WorkerCopies(DataLoader(rows := Rows()))
    rows.level, rows.transform = 0.5, float
    GOLDEN.write_text(json.dumps(encode(copies.assigned()).hex()) + "\n")
