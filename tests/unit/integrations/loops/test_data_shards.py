"""A shard of the data that a loop has loaded is named, and is not copied at every snapshot."""

import pytest

from tests.rigs.scripts_in_process import Script
from tests.scripts.held_state import Tokens, accelerate, fail
from unbroken.snapshot.slots import Slot
from unbroken.state import constants
from unbroken.state.discovery import sizes

SHARD_BYTES = constants.MIN_BYTES

SCRIPT = """
    class Reader:
        tokens = None
    reader = Reader()
    for step in range(16):
        if step % 8 == 0:
            reader.tokens = {load}
        {edit}
        update(torch.as_tensor(reader.tokens[: 32]).view(4, 8) + step)
"""


@pytest.fixture
def copies(monkeypatch):
    """The kind of each shard that is written to a slot."""
    found, begin = [], Slot.begin

    def counted(slot, index, *args):
        found.extend(
            placed.piece.kind
            for placed in index.pieces
            if placed.is_stored and placed.size_bytes == SHARD_BYTES
        )
        return begin(slot, index, *args)

    monkeypatch.setattr(Slot, "begin", counted)
    monkeypatch.setattr(sizes, "LARGE_BYTES", SHARD_BYTES)
    return found


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("load", ["torch.randn(1 << 20)", "torch.randn(1 << 20).numpy()"])
def test_a_shard_is_named_and_later_snapshots_refer_to_it(tmp_path, capsys, copies, load):
    script = Script(tmp_path, SCRIPT.format(load=load, edit=""))
    assert script.attached(fail_after=15, every=1) is None
    assert copies.count("constant") == 2 and len(copies) <= 4, "14 snapshots of two shards"
    assert capsys.readouterr().err.count("snapshots include reader.tokens (4 MB)") == 1
    assert script.attached() == script.plain()


def test_a_write_that_the_sample_misses_is_saved(tmp_path, copies):
    script = Script(
        tmp_path, SCRIPT.format(load="torch.randn(1 << 20)", edit="reader.tokens.data[1] += 1")
    )
    assert script.attached(fail_after=8, every=1) is None
    assert copies.count("constant") > 1
    assert script.attached() == script.plain()


def test_a_shard_of_tokens_beside_a_trainer_is_copied_once(directory, copies):
    fail(accelerate, directory, Tokens, 7)
    assert copies == ["constant"] * 2
    assert accelerate(directory, Tokens) == accelerate(None, Tokens)
