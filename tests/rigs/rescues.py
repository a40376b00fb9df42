"""Launch `rescued_job`, and read what its failures have cost."""

import contextlib
import json
import re
from pathlib import Path
from typing import NamedTuple

from tests.rigs.journals import journal
from tests.rigs.launch import run_job
from tests.rigs.paths import SCRIPTS
from tests.rigs.tiny_run import end_agent
from unbroken.agent.rescue.record_file import RecordFile

SCRIPT = SCRIPTS / "rescued_job.py"
PRELOAD = (
    "--preload",
    "torch,torch._dynamo,unbroken.integrations.follow,unbroken.training.run_loop.run,torch.distributed.fsdp",
)


RESCUE_ALONE = {"UNBROKEN_SNAPSHOT_EVERY": "off"}
"""For tests that check how a step was rescued.

An automatic snapshot of that step would leave nothing to do.
"""


class Restart(NamedTuple):
    """The last step in the journal before a restart, the step that it resumed from, and the events
    of the rescue.
    """

    finished: int
    resumed: int
    events: list[dict]

    @property
    def reasons(self):
        return [event["facts"]["reason"] for event in self.events if event["name"] == "not_rescued"]

    @property
    def stood_in_for(self):
        return sorted(
            rank for event in self.events for rank in event["facts"].get("stood_in_for", ())
        )


def restarts(directory):
    found, finished, events = [], None, []
    for record in journal(directory):
        if record["type"] == "begin":
            if finished is not None:
                found.append(Restart(finished, record["base_step"], events))
            finished, events = record["base_step"], []
        elif record["type"] == "step":
            finished = record["step"]
        elif record.get("name") in ("rescued", "not_rescued"):
            events.append(record)
    return found


def recorded_steps(node):
    """Return the step of each rank's record in a node's agent, which also guards another node's."""
    steps = {}
    for agent in node.agents():
        for link in Path(f"/proc/{agent.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # closed since it was listed
                if name := re.search(r"unbroken-record-(\d+)", str(link.readlink())):
                    with link.open("rb") as file:
                        if record := RecordFile(file.fileno()).read():
                            steps[int(name[1])] = record.step_part().step
    return steps


def plan(folder, failures):
    folder.mkdir(exist_ok=True)
    (folder / "failures.json").write_text(json.dumps(failures))


def results(folder):
    return [path.read_text() for path in sorted(folder.glob("result-*"))]


def launch(
    folder, kind, failures=(), *, ranks=3, epochs=4, plain=False, flags=(), env=None, timeout_s=180
):
    """Run the job to its end, and return each rank's digest."""
    plan(folder, failures)
    script = [SCRIPT, folder, kind, str(epochs), *["plain"] * plain]
    try:
        run_job(*PRELOAD, *flags, *script, ranks=ranks, env=env, folder=folder, timeout_s=timeout_s)
    finally:
        end_agent(folder / "run")
    return results(folder)
