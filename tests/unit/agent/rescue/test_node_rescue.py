"""What the agent keeps of the ranks that enlist for a rescue."""

import contextlib
import itertools
import os
from concurrent.futures import Future
from unittest.mock import Mock

import msgspec
import pytest

from unbroken.agent.rescue.node_rescue import NodeRescue
from unbroken.agent.rescue.record_file import Record, RecordFile, StepPart
from unbroken.core.protocol.rescue_messages import Enlist, Held, Recalled, Rescue


@pytest.mark.parametrize(
    ("run_id", "generation", "is_kept"), [("a", 0, True), ("a", 1, False), ("b", 0, False)]
)
def test_step_records_last_for_one_generation_of_one_run(run_id, generation, is_kept):
    rescue, client = (
        NodeRescue(Mock(), Mock(), Mock(peer_access=None), Mock(), Mock(), slots_changed=Mock()),
        Mock(),
    )

    def enlist(run_id, generation):
        rescue.answers[Enlist](
            client, Enlist(run_id=run_id, generation=generation, rank=0, node_ranks=(0,))
        )
        (fd,) = client.send.call_args.args[1]
        return RecordFile(os.dup(fd))

    first = enlist("a", 0)
    first.write(Record(b"outline", b"step"))
    second = enlist(run_id, generation)
    assert (second.read() is not None) == is_kept
    for opened in (first, second, rescue):
        opened.close()


def test_a_live_rank_that_does_not_answer_is_not_said_to_be_gone():
    journal, clock, client = Mock(generation=0), Mock(monotonic=itertools.count().__next__), Mock()
    rescue = NodeRescue(
        Mock(),
        Mock(slots_of=lambda rank: []),
        Mock(peer_access=None),
        journal,
        clock,
        slots_changed=Mock(),
    )
    rescue.answers[Enlist](client, Enlist(run_id="a", generation=0, rank=0, node_ranks=(0,)))
    with (
        contextlib.closing(rescue),
        contextlib.closing(RecordFile(os.dup(client.send.call_args.args[1][0]))) as file,
    ):
        file.write(Record(b"", msgspec.msgpack.encode(StepPart(0, 3))))
        for _ in rescue.wait():
            rescue.turn()
    ((event,),) = journal.write_events.call_args.args
    assert event.facts["reason"].startswith("rank 0: it did not answer within 10 s")


@pytest.mark.parametrize(("gone", "waits"), [((), True), ((5,), True), ((1,), False)])
def test_a_silent_node_is_not_waited_for_if_the_launcher_has_given_it_up(gone, waits):
    clock, client = Mock(monotonic=Mock(return_value=0.0)), Mock()
    rescue = NodeRescue(
        Mock(),
        Mock(slots_of=lambda rank: []),
        Mock(peer_access=None),
        Mock(generation=0),
        clock,
        slots_changed=Mock(),
    )
    rescue.answers[Enlist](client, Enlist(run_id="a", generation=0, rank=0, node_ranks=(0,)))
    silent = Mock(is_alive=False, left_out=Future())
    rescue._guardian = Mock(
        is_asked=False, kept={1: Mock(read=lambda: None)}, ask_ward=lambda: silent
    )
    with (
        contextlib.closing(rescue),
        contextlib.closing(RecordFile(os.dup(client.send.call_args.args[1][0]))) as file,
    ):
        file.write(Record(b"", msgspec.msgpack.encode(StepPart(0, 3))))
        rescue.answers[Rescue](Mock(), Rescue(gone=gone))
        rescue.turn()
        rescue.answers[Held](client, Held(refusal="it has begun the next update"))
        rescue.turn()
        rescue.answers[Recalled](client, Recalled())
        rescue.turn()
        assert (next(rescue.wait(), None) is not None) == waits
