"""What attaching costs verl's GRPO, and what a killed worker costs with and without it.

It needs root and `make stacks STACKS=verl`. A sleep simulates the generation of each response.
Both commands save after step 5, and are killed in the next update. The plain one is started again
at once, so it loses what it would with a save at every step. The figure for a save every 20 steps
adds the 9.5 steps that are then repeated on average.
"""

import json
import os
import signal
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from statistics import mean

from tests.rigs.attached import Job
from tests.stacks import verl_kills as rig

LAST = 6
KILLED_IN = f"update-{LAST}"
VARIABLES = {"SLOW_STEPS": "2 3 4 5 6", "RESPONSE_S": "0.9", "PARTIAL_STEP": ""}
COMMAND = rig.command_of("grpo", f"{rig.OWN_RAY} trainer.save_freq={LAST - 1} trainer.test_freq=-1")


def reached_s(job: Job, event: str, times: int = 1) -> float:
    job.wait_for(lambda: rig.work(job.folder).count(event) >= times, event)
    return time.monotonic()


def measure(folder: Path, *, is_attached: bool) -> tuple[list[float], float]:
    """Return the steps without a save, and the time from the kill until that update comes again."""
    rig.hold(folder, KILLED_IN)
    with rig.verl(folder, COMMAND, is_attached=is_attached, **VARIABLES) as job:
        began_s = [reached_s(job, f"rollout-{step}") for step in range(2, LAST)]
        steps_s = [round(later - earlier, 2) for earlier, later in pairwise(began_s)]
        with rig.at_event(job, KILLED_IN) as pids:
            os.kill(pids["worker1"], signal.SIGKILL)
            killed_s = time.monotonic()
        if is_attached:
            return steps_s, reached_s(job, KILLED_IN, 2) - killed_s
        job.finish(1)
    with rig.verl(folder, COMMAND, is_attached=False, **VARIABLES) as job:
        return steps_s, reached_s(job, KILLED_IN, 2) - killed_s


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        rig.write_inputs(folder)
        plain_s, plain_kill_s = measure(Path(folder, "plain"), is_attached=False)
        ours_s, our_kill_s = measure(Path(folder, "attached"), is_attached=True)
    result = {
        "steps_s": {"plain": plain_s, "attached": ours_s},
        "throughput": round(mean(plain_s) / mean(ours_s), 3),
        "kill_s": {
            "attached": round(our_kill_s),
            "saves_every_step": round(plain_kill_s),
            "saves_every_20_computed": round(plain_kill_s + 9.5 * mean(plain_s)),
        },
    }
    print(json.dumps(result))


if __name__ == "__main__":
    main()
