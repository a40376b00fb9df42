import os

import msgspec
import pytest

from unbroken.agent.rescue.donors import assign
from unbroken.agent.rescue.record_file import MAX_RECORD_BYTES, Record, RecordFile, StepPart
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.protocol.rescue_messages import Held

HOLDS = Held(step=7)


def records(*likenesses, step=7):
    return {rank: StepPart(0, step, likeness=likeness) for rank, likeness in enumerate(likenesses)}


def test_absent_ranks_are_spread_over_their_own_replicas():
    found = assign(
        StepPoint(7),
        range(6),
        records(b"a", b"b", b"a", b"b", b"a", b"a"),
        {0: HOLDS, 1: HOLDS, 2: HOLDS},
    )
    assert found == ({0: [0, 4], 1: [1, 3], 2: [2, 5]}, {})


def test_a_replica_stands_in_for_a_live_rank_whose_update_has_begun():
    assert assign(
        StepPoint(7), range(2), records(b"a", b"a"), {0: Held(refusal="updating"), 1: HOLDS}
    ) == ({1: [1, 0]}, {})


@pytest.mark.parametrize(
    ("known", "answer", "reason"),
    [
        (records(b"a", b"b"), HOLDS, "rank 1 is gone, and no live rank has a replica of its state"),
        (records(b"a", b"a"), Held(refusal="updating"), "rank 0: updating"),
        (records(b"a"), HOLDS, "rank 1 did not reach the end of step 7"),
        (
            records(b"a", b"a", step=6) | records(b"a"),
            HOLDS,
            "rank 1 did not reach the end of step 7",
        ),
        (records(b"a") | {1: StepPart(0, 7, refusal="too costly")}, HOLDS, "rank 1: too costly"),
    ],
)
def test_I18_a_rank_without_a_record_and_a_replica_of_the_same_step_is_left_out(
    known, answer, reason
):
    assert assign(StepPoint(7), [1], known, {0: answer}).left_out == {1: reason}


def test_I18_a_record_whose_writer_was_killed_is_not_read(monkeypatch):
    file = RecordFile.create(0)
    assert file.read() is None
    file.write(first := Record(b"outline", msgspec.msgpack.encode(StepPart(0, 7))))
    assert file.read() == first and file.read().step_part().step == 7
    with pytest.raises(ValueError, match="at most"):
        file.write(Record(b"", bytes(MAX_RECORD_BYTES + 1)))
    assert file.read() == first
    write = os.pwrite
    # The header comes last.
    monkeypatch.setattr(os, "pwrite", lambda fd, data, offset: offset and write(fd, data, offset))
    file.write(Record(first.outline, msgspec.msgpack.encode(StepPart(0, 8))))
    assert file.read() is None
    file.close()
