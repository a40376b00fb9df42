"""The loop drivers keep their collectives, their messages to the agent and their journal.

To accept a change, delete the file in `traces`. The test writes it again, and fails once.
"""

from pathlib import Path

import pytest

from tests.rigs.attached import Job
from tests.rigs.paths import SCRIPTS
from tests.scripts.traced_drivers import DRIVERS, trace_of

TRACES = Path(__file__).with_name("traces")


def pinned(name, text):
    path = TRACES / name
    if path.exists():
        return path.read_text()
    path.write_text(text)
    return None


@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
@pytest.mark.parametrize("driver", DRIVERS)
def test_a_single_rank_keeps_its_trace(driver, tmp_path, runtime):
    text = trace_of(driver, tmp_path / "run")
    assert text == pinned(f"{driver}.txt", text)


@pytest.mark.long
def test_three_ranks_keep_their_traces(tmp_path, runtime):
    command = ["torchrun", "--standalone", "--nproc-per-node", 3, SCRIPTS / "traced_drivers.py"]
    Job(tmp_path, [*command, tmp_path], env={"UNBROKEN_LOSE_AT_MOST": None}).finish(timeout_s=200)
    names = [f"{driver}-rank-{rank}.txt" for driver in DRIVERS for rank in (0, 2)]
    texts = {name: (tmp_path / name).read_text() for name in names}
    assert texts == {name: pinned(name, text) for name, text in texts.items()}
