"""A spawned rank gets what its parent has read."""

import os

from xxhash import xxh3_64_hexdigest

from unbroken.worker.record.entries import Input
from unbroken.worker.record.inputs import MAX_COMPARED_FILES
from unbroken.worker.record.reads import Reads

PIPE_BYTES = 64 << 10


def test_a_childs_reads_include_its_parents():
    script, settings = Input("train.py", "1", is_held=True), Input("a.yaml", "2", is_held=True)
    parent = Reads([script], [], {"LR": {"train.py"}, "SEED": {"train.py"}}, {"STARTED"})
    child = Reads([settings], [Input("rows.csv", "3")], {"LR": {"model.py"}}, {"RANK"})

    assert parent | child == Reads(
        [script, settings],
        child.data,
        {"LR": {"train.py", "model.py"}, "SEED": {"train.py"}},
        {"STARTED", "RANK"},
    )


def test_a_large_programs_reads_fit_into_a_pipe_in_any_encoding():
    folder = os.fsdecode(b"/home/someone/projects/caf\xe9/experiments")

    def inputs(suffix, count):
        paths = [f"{folder}/part_{number}{suffix}" for number in range(count)]
        return [Input(path, xxh3_64_hexdigest(os.fsencode(path))) for path in paths]

    readers = {f"OPTION_{number}": {f"{folder}/part_{number}.py"} for number in range(500)}
    reads = Reads(inputs(".py", 1000), inputs(".npy", MAX_COMPARED_FILES), readers, {"RANK"})

    assert len(reads.packed()) < PIPE_BYTES * 0.75
    assert Reads.unpacked(reads.packed()) == reads
