"""A command that is given the first run of an attached sweep names the other runs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.rigs.commands import run_command
from tests.rigs.synthetic_run import uninterrupted
from unbroken.core.launch.attachment import Attachment
from unbroken.same_training.runs import MAX_GAP, NOTES, RunNote, Runs
from unbroken.store.tiers.disk import DiskTier
from unbroken.worker.record.storage import encoded

SWEEP = RunNote(command="sweep", launched_s=100.0)
ONE_OTHER = "unbroken: x has the first of 2 trainings of its command. The other is in x-2.\n"


@pytest.fixture(autouse=True)
def first_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    uninterrupted(DiskTier("x"))


def attach(*folders: str, note: RunNote = SWEEP) -> None:
    for folder in folders:
        DiskTier(folder).append(NOTES, encoded([note]))


def hint(directory: str = "x") -> str:
    done = run_command("ls", directory)
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.mark.parametrize(
    "line",
    [
        "status x",
        "report x",
        "ls x/",
        "certify x",
        "show x@12",
        "export x@main:12 --to model",
        "branch x 12 other",
        "diff x@9 x@12",
        "diff x-2 x",
        "replicate x copy",
        "drain x",
        "plan --from x",
    ],
)
def test_commands_name_the_other_runs_once(line: str) -> None:
    attach("x", "x-2")
    assert run_command(*line.split()).stderr.count(ONE_OTHER) == 1


@pytest.mark.parametrize("flags", [(), ("--json",)])
def test_standard_output_does_not_change(flags: tuple[str, ...]) -> None:
    alone = run_command("ls", "x", *flags)
    attach("x", "x-2")
    in_sweep = run_command("ls", "x", *flags)
    assert (in_sweep.returncode, in_sweep.stdout) == (0, alone.stdout)
    assert (alone.stderr, in_sweep.stderr) == ("", ONE_OTHER)


@pytest.mark.parametrize(
    ("numbers", "count", "others"),
    [
        ([2, 3], "3", "x-2 and x-3"),
        ([2, 2 + MAX_GAP], "3", f"x-2 and x-{2 + MAX_GAP}"),
        ([2, 3, 4 + MAX_GAP], "3", "x-2 and x-3"),
        ([2, 3, 4, 5, 6], "6", "x-2, x-3, x-4 and so on"),
        (range(2, 40), "at least 10", "x-2, x-3, x-4 and so on"),
    ],
)
def test_the_list_skips_gaps_and_stays_short(numbers: list[int], count: str, others: str) -> None:
    attach("x", *(f"x-{number}" for number in numbers))
    assert hint() == (
        f"unbroken: x has the first of {count} trainings of its command. "
        f"The others are in {others}.\n"
    )


def test_a_run_that_was_not_attached_is_unrelated() -> None:
    attach("x")
    uninterrupted(DiskTier("x-2"))
    assert hint() == ""


def test_a_first_run_that_was_not_attached_has_no_others() -> None:
    attach("x-2")
    assert hint() == ""


def test_the_run_of_another_attached_command_is_unrelated() -> None:
    attach("x")
    attach("x-2", note=RunNote(command="another", launched_s=200.0))
    assert hint() == ""


def test_runs_stay_related_when_an_edited_command_has_opened_only_the_first() -> None:
    attach("x", "x-2")
    attach("x", note=RunNote(command="edited", launched_s=SWEEP.launched_s))
    assert hint() == ONE_OTHER


NEWER = "unbroken: A later launch has begun a newer run in {}.\n"


def launch_edited(number: int, attached: str = "x") -> None:
    """Note a training as the launcher does after the script's edit with this number."""
    runs = Runs(Attachment(directory=attached), Path("private"))
    runs.write_note(number, RunNote(command=f"edit {number}", launched_s=100.0 * number))


@pytest.mark.parametrize(
    "line", ["export x --to model", "status x", "certify x", "branch x 12 other", "replicate x y"]
)
def test_commands_name_the_newer_run_of_an_edited_script(line: str) -> None:
    launch_edited(1)
    launch_edited(2)
    assert run_command(*line.split()).stderr.count(NEWER.format("x-2")) == 1


def test_each_older_run_names_the_newest() -> None:
    for number in (2, 3):
        uninterrupted(DiskTier(f"x-{number}"))
    for number in (1, 2, 3):
        launch_edited(number)
    assert [hint("x"), hint("x-2"), hint("x-3")] == [NEWER.format("x-3"), NEWER.format("x-3"), ""]


def test_a_newer_run_that_was_attached_to_its_own_folder_is_unrelated() -> None:
    attach("x", note=RunNote(command="older", launched_s=50.0, number=1))
    launch_edited(1, attached="x-2")
    assert hint() == ""


def test_an_attached_folder_may_end_in_a_number() -> None:
    uninterrupted(DiskTier("seed-7"))
    for number in (1, 2):
        launch_edited(number, attached="seed-7")
    assert hint("seed-7") == NEWER.format("seed-7-2")


def test_a_later_run_was_chosen_on_purpose() -> None:
    uninterrupted(DiskTier("x-2"))
    attach("x", "x-2", "x-3")
    assert hint("x-2") == ""


def test_the_working_directory_and_a_url_name_the_same_runs(tmp_path: Path) -> None:
    attach("x", "x-2")
    assert f"is in {tmp_path}/x-2." in run_command("ls", ".", cwd="x").stderr
    assert f"is in file://{tmp_path}/x-2." in hint(f"file://{tmp_path}/x")


def test_unreadable_notes_do_not_fail_the_command() -> None:
    attach("x")
    Path("x-2", NOTES).mkdir(parents=True)
    DiskTier("x-3").append(NOTES, b"\xff no note\n")
    assert hint() == ""


def test_the_command_reports_a_bad_reference_itself() -> None:
    done = run_command("ls", "x@", "--json")
    assert (done.returncode, json.loads(done.stdout)["error"]["kind"]) == (2, "ValueError")
