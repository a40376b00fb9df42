"""In each phase, every function that differs from a plain process's is a row of the table (I36)."""

import json

import pytest

from tests.rigs.attached import UNMODIFIED, Job
from unbroken.patching.phase import ProcessPhase as Phase
from unbroken.patching.table import ROWS

pytestmark = [pytest.mark.long, pytest.mark.checkpoints_only]

FIRST_START = {Phase.FIRST_SET_UP, Phase.TRAINING}
RESTART = {Phase.REPEATED_STEPS, Phase.AFTER_TRAINING}

PHASES_OF_TARGET = {"sys.excepthook": set(ROWS["EXIT_CODES"].phases)}  # a hook that is assigned
for row in ROWS.values():
    for target in () if row.registered_in else row.expanded_targets():
        PHASES_OF_TARGET.setdefault(target, set()).update(row.phases)


@pytest.fixture(scope="module")
def command_for(tmp_path_factory):
    """Return a stack's command, after its plain run has listed the plain functions."""
    commands = {}

    def command(stack):
        if stack not in commands:
            folder = tmp_path_factory.mktemp(stack)
            (folder / "targets.json").write_text(json.dumps(list(PHASES_OF_TARGET)))
            commands[stack] = ["torchrun", "--standalone", UNMODIFIED / "census.py", stack, folder]
            Job(folder, commands[stack]).finish()
        return commands[stack]

    return command


def checked_phases(job):
    phases = set()
    for line in (job.folder / "census").read_text().splitlines():
        census = json.loads(line)
        phase = Phase(census["phase"])
        assert census["undeclared"] == [], phase
        assert "builtins.open" in census["declared"]
        in_other_phase = [one for one in census["declared"] if phase not in PHASES_OF_TARGET[one]]
        assert in_other_phase == [], phase
        phases.add(phase)
    return phases


@pytest.mark.parametrize("stack", ["loop", "lightning"])
def test_I36_a_first_start_and_its_restart(tmp_path, command_for, stack):
    flags = ["--loops"] if stack == "loop" else []
    job = Job(tmp_path, command_for(stack), attach=flags, kills="step:4:0").finish()
    assert checked_phases(job) == FIRST_START | {Phase.REPEATED_SET_UP} | RESTART


def test_I36_a_hot_standby_of_a_trainer(tmp_path, command_for):
    flags = ["--standby", "hot"]
    kills, patient = "step:3:0:hold,step:4:0", {"UNBROKEN_HANG_TIMEOUT": "10m"}
    job = Job(tmp_path, command_for("trainer"), attach=flags, kills=kills, env=patient)
    job.wait_until_held()
    job.wait_for(lambda: "a hot standby for" in job.errors, "the standby waits")
    job.release()
    assert checked_phases(job.finish()) == FIRST_START | {Phase.STANDBY} | RESTART


def test_I36_an_unprotected_loop(tmp_path, command_for):
    job = Job(tmp_path, command_for("loop"), attach=["--no-loops"]).finish()
    assert checked_phases(job) == {Phase.FIRST_SET_UP, Phase.UNPROTECTED}
