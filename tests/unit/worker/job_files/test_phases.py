"""The phase of a process, and what each file operation does in each phase."""

import contextlib
import os
from pathlib import Path

import pytest

from tests.rigs.phases import process_in
from tests.rigs.standing_by import standing_by
from unbroken.patching.phase import ProcessPhase as Phase
from unbroken.worker.job_files.current import job_files
from unbroken.worker.job_files.phase import ProcessFacts, phase_of


@pytest.mark.parametrize(
    ("facts", "phase"),
    [
        (ProcessFacts(), Phase.FIRST_SET_UP),
        (ProcessFacts(1), Phase.TRAINING),
        (ProcessFacts(2), Phase.AFTER_TRAINING),
        (ProcessFacts(3), Phase.TRAINING),
        (ProcessFacts(1, has_lost_steps=True), Phase.REPEATED_STEPS),
        (ProcessFacts(2, has_lost_steps=True), Phase.AFTER_TRAINING),
        *((ProcessFacts(n, is_catching_up=True), Phase.REPEATED_SET_UP) for n in range(4)),
        (ProcessFacts(is_standby=True), Phase.STANDBY),
        (ProcessFacts(is_standby=True, is_catching_up=True), Phase.STANDBY),
        (ProcessFacts(has_stepped_without_run=True), Phase.UNPROTECTED),
        (ProcessFacts(2, has_stepped_without_run=True), Phase.UNPROTECTED),
        (ProcessFacts(is_catching_up=True, has_stepped_without_run=True), Phase.REPEATED_SET_UP),
    ],
)
def test_the_facts_decide_the_phase(facts, phase):
    assert phase_of(facts) is phase


def test_a_restart_trains_anew_once_it_has_repeated_the_lost_steps(job):
    with job.start():
        job.train()
        list(job.steps(3))
    with job.start():
        phases = [job_files().phase]
        job.train(1)
        for _ in range(3):
            phases.append(job_files().phase)
            list(job.steps(job.step + 1))
        job.finish()
        phases.append(job_files().phase)
    assert phases == [
        Phase.REPEATED_SET_UP,
        Phase.REPEATED_STEPS,
        Phase.REPEATED_STEPS,
        Phase.TRAINING,
        Phase.AFTER_TRAINING,
    ]


class Waits(Exception):
    pass


def never_promoted():
    raise Waits


FILE = Path("out/3.txt")


def write(mode):
    with open(FILE, mode) as file:
        file.write("new")


OPERATIONS = {
    "read": FILE.read_text,
    "stat": lambda: FILE.stat().st_size,
    "list": lambda: FILE.name in os.listdir("out"),
    "create": lambda: write("x"),
    "overwrite": lambda: write("w"),
    "append": lambda: write("a"),
    "rename": lambda: os.rename(FILE, "out/moved.txt"),
    "remove": FILE.unlink,
    "mkdir": lambda: os.mkdir("out/dir-3"),
    "link": lambda: os.symlink("new", "out/link-3"),
}

# For each operation: its result or its error, and what `out/3.txt` then holds on the disk.
PLAIN = {
    "read": ("old", "old"),
    "stat": (3, "old"),
    "list": (True, "old"),
    "create": (FileExistsError, "old"),
    "overwrite": (None, "new"),
    "append": (None, "oldnew"),
    "rename": (None, None),
    "remove": (None, None),
    "mkdir": (FileExistsError, "old"),
    "link": (FileExistsError, "old"),
}
EXPECTED = {
    Phase.FIRST_SET_UP: PLAIN,
    Phase.TRAINING: PLAIN,
    Phase.AFTER_TRAINING: PLAIN,
    Phase.UNPROTECTED: PLAIN,
    # The results of the training appear absent. What a write destroys comes back with the run.
    Phase.REPEATED_SET_UP: {
        "read": (FileNotFoundError, "old"),
        "stat": (FileNotFoundError, "old"),
        "list": (False, "old"),
        "create": (None, "new"),
        "overwrite": (None, "new"),
        "append": (None, "oldnew"),
        "rename": (None, None),
        "remove": (None, "old"),
        "mkdir": (None, "old"),
        "link": (None, "old"),
    },
    # Nothing changes on the disk. A small text is written after the promotion.
    Phase.STANDBY: {
        "read": (FileNotFoundError, "old"),
        "stat": (FileNotFoundError, "old"),
        "list": (False, "old"),
        "create": (Waits, "old"),
        "overwrite": (None, "old"),
        "append": (None, "old"),
        "rename": (Waits, "old"),
        "remove": (None, "old"),
        "mkdir": (None, "old"),
        "link": (Waits, "old"),
    },
    # Step 3 was lost, so its files are gone.
    Phase.REPEATED_STEPS: {
        "read": (FileNotFoundError, None),
        "stat": (FileNotFoundError, None),
        "list": (False, None),
        "create": (None, "new"),
        "overwrite": (None, "new"),
        "append": (None, "new"),
        "rename": (FileNotFoundError, None),
        "remove": (FileNotFoundError, None),
        "mkdir": (None, None),
        "link": (None, None),
    },
}


def on_disk(job):
    return job.record.call(lambda: FILE.read_text() if FILE.exists() else None)


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("phase", Phase, ids=lambda phase: phase.name)
def test_what_an_operation_does_in_a_phase(job, phase, operation):
    guard = standing_by(never_promoted) if phase is Phase.STANDBY else contextlib.nullcontext()
    with process_in(job, phase), guard:
        try:
            result = OPERATIONS[operation]()
        except (OSError, Waits) as error:
            result = type(error)
        assert (result, on_disk(job)) == EXPECTED[phase][operation]
