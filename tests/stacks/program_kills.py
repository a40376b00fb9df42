"""Programs with a loop of their own come through three kills from outside, with default settings.

Run this with `make test-stacks`, which installs them. `make test` does not collect it.
"""

import re

import pytest

import unbroken
from tests.rigs.journals import events
from tests.stacks import programs
from tests.stacks.comparison import STEP_S, results, strike
from tests.stacks.kills import assert_certified

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(3600),
    pytest.mark.usefixtures("runtime"),
]


WITH_STANDBYS = [programs.open_clip, programs.litgpt, programs.torchtune]
OTHERS = [programs.flag_embedding, programs.lingua, programs.automodel, programs.bridge]


@pytest.mark.parametrize(
    ("prepare", "flags"),
    [
        *(pytest.param(one, [], id=one.__name__) for one in (*WITH_STANDBYS, *OTHERS)),
        *(
            pytest.param(one, ["--standby", "hot"], id=f"{one.__name__}-standbys")
            for one in WITH_STANDBYS
        ),
    ],
)
def test_weights_logs_and_files_equal_the_plain_commands(
    prepare, flags, tmp_path_factory, tmp_path
):
    program = prepare(tmp_path_factory.mktemp("inputs"))
    expected = results(program, program.start(tmp_path / "plain").finish().folder)
    assert all(expected.values())

    env = {"SABOTAGE_STEP_S": str(STEP_S)}
    if flags:
        env["UNBROKEN_HANG_TIMEOUT"] = "10m"
    job = program.start(tmp_path / "killed", attach=["--loops", *flags], env=env)
    try:
        strike(job, len(expected["weights"][0]), has_standbys=bool(flags))
    finally:
        job.finish()
    assert job.outcome["restarts"] == 3
    was_standby = [event.facts.get("was_standby") for event in events(job.run, "start")]
    print(was_standby, *re.findall(".*hot standby.*", job.errors), sep="\n")
    assert bool(was_standby[-1]) == bool(flags)
    assert results(program, job.folder) == expected
    assert job.errors.count("Resumed") >= 3 and not re.search(
        "unbroken: WARNING|inexact|cannot be saved|not be restored|not be given|has not restored",
        f"{job.errors} {unbroken.open(job.run).certify().resumes}",
    )
    assert_certified(job)
