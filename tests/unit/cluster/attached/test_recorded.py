"""The events of real launches still lead to the exit codes that their tests have asserted.

`tests/rigs/event_recorder.py` has recorded them from the generator, test_below_a_shell.py and other
scenarios with `--attach`.
"""

from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from unbroken.cluster.attached.events import Event, StartCommand
from unbroken.cluster.attached.rules import advance
from unbroken.cluster.attached.state import Round, State, Verdict
from unbroken.cluster.exit_status import EndFacts, exit_status


class Launch(msgspec.Struct):
    first: State
    events: list[Event]
    facts: EndFacts
    code: int


LINES = Path(__file__).with_name("recorded.jsonl").read_bytes().splitlines()


@pytest.mark.parametrize("line", LINES, ids=range(len(LINES)))
def test_a_recorded_launch_ends_as_it_has(line):
    launch = msgspec.json.decode(line, type=Launch)
    state, names = launch.first, [type(event).__name__ for event in launch.events]
    num_starts = 0
    for event in launch.events:
        state, actions = advance(state, event)
        num_starts += actions.count(StartCommand())
    assert num_starts == names.count("CommandStarted") and state.command.round is Round.OVER
    verdict = state.command.verdict or Verdict()
    assert bool(verdict.failure) <= bool(launch.code or launch.facts.end_signal)
    facts = replace(launch.facts, verdict=verdict, awaited=state.runs.awaited)
    assert exit_status(facts).code == launch.code
