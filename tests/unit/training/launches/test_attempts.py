"""What a restart must find again, from what earlier attempts of the launch have opened."""

from __future__ import annotations

from pathlib import Path

import pytest

from unbroken.training.launches.attempts import must_find, opened_so_far, tell_launcher
from unbroken.worker.start_reason import attempt

A, B, C, X = "/a", "/b", "/c", "/x"


@pytest.mark.parametrize(
    ("directory", "now", "opened", "answer"),
    [
        (A, 0, None, (0, "")),
        (A, 0, [], (0, "")),
        (A, 2, None, (2, "")),  # torchrun: nobody knows, so it must be there
        (A, 2, [], (0, "")),  # no attempt has come as far as opening a run
        (A, 1, [(0, A)], (1, "")),
        (X, 1, [(0, A)], (1, A)),  # the working directory has changed
        (A, 2, [(0, A), (1, A)], (2, "")),
        (X, 2, [(0, A), (1, A)], (2, A)),
        # a sweep: jobs one after the other in one process, killed in the second
        (A, 1, [(0, A), (0, B)], (1, "")),
        (B, 1, [(0, A), (0, B), (1, A)], (1, "")),
        (C, 1, [(0, A), (0, B), (1, A), (1, B)], (0, "")),  # the third job is new
        (C, 1, [(0, A), (0, B), (1, A)], (1, B)),  # but not before the second one was found again
        (C, 1, [(0, A), (0, B), (1, B)], (0, "")),  # one that is finished may be passed over
        (A, 1, [(0, ""), (1, B)], (1, "")),  # a torn line: a run was opened, nobody knows where
    ],
)
def test_I10_a_restart_must_find_what_was_opened_before(
    directory: str, now: int, opened: list[tuple[int, str]] | None, answer: tuple[int, str]
) -> None:
    assert must_find(directory, now, opened) == answer


def test_under_another_launcher_or_a_dead_one_the_earlier_runs_are_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for path in ("", str(tmp_path / "launch"), "/no/such/folder"):
        monkeypatch.setenv("UNBROKEN_LAUNCH_FILE", path)
        tell_launcher("nobody asks")
        assert opened_so_far() is None


def test_the_launcher_is_told_where_the_run_lives(links, monkeypatch: pytest.MonkeyPatch) -> None:
    assert opened_so_far() == []
    for rank, directory, restarts in (("0", "/a", "0"), ("1", "/b", "0"), ("0", "/c d\n", "1")):
        monkeypatch.setenv("LOCAL_RANK", rank)
        monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", restarts)
        assert attempt() == int(restarts)
        tell_launcher(directory)
    assert links.run == ("/c d\n", "main", 0)
    assert opened_so_far() == [(0, "/a"), (1, "/c d\n")]


@pytest.mark.parametrize(("text", "number"), [("", 0), ("x", 0), ("-1", 0), ("12", 12)])
def test_the_number_of_the_attempt(monkeypatch: pytest.MonkeyPatch, text: str, number: int) -> None:
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", text)
    assert attempt() == number
