"""What the agent keeps of the ranks that enlist for a rescue."""

import os
from unittest.mock import Mock

import pytest

from unbroken.agent.rescue.node_rescue import NodeRescue
from unbroken.agent.rescue.record_file import Record, RecordFile
from unbroken.core.rescue_messages import Enlist


@pytest.mark.parametrize(("run_id", "generation", "is_kept"), [("a", 0, True), ("a", 1, False), ("b", 0, False)])
def test_step_records_last_for_one_generation_of_one_run(run_id, generation, is_kept):
    rescue, client = NodeRescue(Mock(), Mock(), Mock(peer_access=None), Mock(), Mock(), slots_changed=Mock()), Mock()

    def enlist(run_id, generation):
        rescue.answers[Enlist](client, Enlist(run_id=run_id, generation=generation, rank=0, node_ranks=(0,)))
        (fd,) = client.send.call_args.args[1]
        return RecordFile(os.dup(fd))

    first = enlist("a", 0)
    first.write(Record(b"outline", b"step"))
    second = enlist(run_id, generation)
    assert (second.read() is not None) == is_kept
    for opened in (first, second, rescue):
        opened.close()
