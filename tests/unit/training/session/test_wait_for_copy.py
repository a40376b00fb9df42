"""At the end of a run: what is said of a copy that is not there."""

from __future__ import annotations

import pytest

from tests.rigs.agent_end import AgentEnd
from unbroken.core.ports import SystemClock
from unbroken.core.protocol.messages import Status, StatusReply
from unbroken.training.session.ending import wait_for_copy


@pytest.mark.parametrize(
    ("last", "words"), [(None, ", none is: off"), (7, ", the newest there is of step 7: off")]
)
def test_what_is_missing_is_told_with_what_is_there(last: int | None, words: str) -> None:
    facts = {
        "copy": {"to": "s3://bucket/run", "is_wanted": False, "last_step": last, "error": "off"}
    }
    agent = AgentEnd(
        lambda m: [StatusReply(phase="idle", facts=facts)] if isinstance(m, Status) else ()
    )
    lack = wait_for_copy(agent.link, SystemClock(), 10.0)
    agent.close()
    assert lack == f"the last checkpoint is not in s3://bucket/run{words}"
