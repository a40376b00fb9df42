"""Bring the test's process into each phase of one `RecordedJob`.

The job's set-up makes `out`, and its steps 1 to 3 each write `out/N.txt`, `out/dir-N` and
`out/link-N`. A restart resumes from step 2.
"""

import contextlib
import os
from pathlib import Path

from unbroken.patching.phase import ProcessPhase as Phase
from unbroken.worker.job_files.current import job_files


def write_step(step):
    Path(f"out/{step}.txt").write_text("old")
    os.mkdir(f"out/dir-{step}")
    os.symlink("old", f"out/link-{step}")


def train(job):
    os.mkdir("out")
    job.train()
    for step in job.steps(3):
        write_step(step)


@contextlib.contextmanager
def process_in(job, phase):
    """In the phases without a training, the program has written the files of step 3 itself."""
    with contextlib.ExitStack() as stack:
        if phase in (Phase.REPEATED_SET_UP, Phase.STANDBY, Phase.REPEATED_STEPS):
            with job.start():
                train(job)
        stack.enter_context(job.start(**{"is_standby": True} if phase is Phase.STANDBY else {}))
        match phase:
            case Phase.FIRST_SET_UP | Phase.UNPROTECTED:
                os.mkdir("out")
                write_step(3)
            case Phase.TRAINING | Phase.AFTER_TRAINING:
                train(job)
            case Phase.REPEATED_SET_UP | Phase.STANDBY | Phase.REPEATED_STEPS:
                os.mkdir("out")
        match phase:
            case Phase.UNPROTECTED:
                job.record.call(job.files.stepped_without_run)
            case Phase.AFTER_TRAINING:
                job.finish()
            case Phase.REPEATED_STEPS:
                job.train(2)
        assert job_files().phase is phase
        yield
