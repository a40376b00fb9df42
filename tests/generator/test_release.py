"""An earlier revision runs beside the checkout."""

import json
import os
import sys

import pytest

from tests.generator import __main__ as command
from tests.generator.catalogue import complete
from tests.generator.oracle import REFUSED, Outcome, Verdict, judge
from tests.generator.person import judge_launch
from tests.generator.program import Program
from tests.generator.release import ReleaseRunner, install
from tests.generator.runner import HERE, Result, Runner, after_remedy

PROBE = """
import ctypes, importlib.util, os, runpy

origin = importlib.util.find_spec("unbroken").origin
# Through libc, so that no restart takes the link for an output of the job.
ctypes.CDLL(None).symlink(origin.encode(), f"{folder}/{{os.getpid()}}".encode())
runpy.run_path("{usual}")
"""


@pytest.mark.parametrize(
    ("before", "now", "is_named", "exit_code"),
    [
        (None, Verdict.EQUAL, False, 0),
        (Verdict.EQUAL, Verdict.REPEATED, False, 0),
        (Verdict.STOPPED, Verdict.STOPPED, False, 0),
        (Verdict.EQUAL, Verdict.STOPPED, True, 1),
        (Verdict.REPEATED, Verdict.WRONG, True, 1),
        (Verdict.STOPPED, Verdict.FAILED, True, 1),
        (Verdict.FAILED, Verdict.WRONG, False, 1),
    ],
)
def test_a_seed_that_only_the_release_gets_right_is_named_and_fails_the_command(
    before, now, is_named, exit_code, monkeypatch, capsys, tmp_path
):
    asked = []

    def check(runner, program):
        asked.append(type(runner))
        return Result(program, before if type(runner) is ReleaseRunner else now, [], [])

    monkeypatch.setattr(Runner, "check", check)
    monkeypatch.setattr(command, "install", lambda *_: sys.executable)
    monkeypatch.setattr(command, "BUILD", tmp_path)
    monkeypatch.setattr(command, "current_commit", lambda: "0123abcd")
    arguments = ["--seeds", "7", "--release", "v1", "--json", str(tmp_path / "result.json")]
    monkeypatch.setattr(sys, "argv", ["generator", *arguments])

    assert command.main() == exit_code
    named = "[7]" if is_named else "[]"
    assert f"Right in v1, and wrong now: {named}" in capsys.readouterr().out
    assert asked == ([Runner] if before is None else [Runner, ReleaseRunner])
    written = json.loads((tmp_path / "result.json").read_text())
    assert (written["commit"], written["release"]) == ("0123abcd", "v1")
    assert written["verdicts"] == {now.value: [7]}
    assert written["verdicts_of_release"] == ({} if before is None else {before.value: [7]})
    assert written["regressions"] == [7] * is_named


@pytest.mark.parametrize("start", ["unbroken: ERROR: ", "unbroken.core.errors.Refused: "])
def test_the_remedy_of_a_refusal_is_read_in_each_releases_form(start):
    said = f"{start}--lr differs. Set UNBROKEN_IF_CHANGED=continue\nunbroken: rank 0 has ended\n"

    verdict, (reason,) = judge(Outcome(), Outcome(REFUSED, output=said, was_interrupted=True), {})

    assert verdict is Verdict.STOPPED
    assert after_remedy(Program.from_seed(7), reason)[1] == {"UNBROKEN_IF_CHANGED": "continue"}
    assert judge_launch(REFUSED, said, ["--lr"], ({}, {}, {}), has_trained=False)[0] is verdict


@pytest.mark.long
def test_an_unknown_revision_is_refused(tmp_path):
    with pytest.raises(ValueError, match="no-such-tag is no commit"):
        install("no-such-tag", tmp_path)


@pytest.mark.long
def test_every_interpreter_of_the_releases_job_imports_the_release(tmp_path):
    python = install("HEAD", tmp_path / "releases")
    origins = tmp_path / "origins"
    origins.mkdir()
    usual = HERE / "site-packages/sitecustomize.py"
    (tmp_path / "sitecustomize.py").write_text(PROBE.format(folder=origins, usual=usual))
    program = Program(complete(["shell_script", "torchrun_3", "kill"]), 66)

    with (
        Runner(tmp_path / "checkout") as checkout,
        ReleaseRunner(tmp_path / "release", python, checkout) as release,
    ):
        release.env["PYTHONPATH"] = f"{tmp_path}:{release.env['PYTHONPATH']}"
        result = release.check(program)

    assert not result.verdict.is_failure and not result.has_missed, result
    found = [os.readlink(link) for link in origins.iterdir()]
    assert len(found) >= 3, "the launcher's server, torchrun and a worker start an interpreter each"
    assert set(found) == {str(python.parents[2] / "unbroken/__init__.py")}
