"""Options are accepted as people type them, and their text reaches the terminal as text."""

from __future__ import annotations

import json
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from typer.testing import CliRunner

import unbroken
from unbroken.cli.app import app
from unbroken.cluster.flags import command as launch_command
from unbroken.cluster.flags.command import UsageError
from unbroken.core.journal.records import Best
from unbroken.core.log import logger
from unbroken.core.options.intervals import to_seconds, to_steps
from unbroken.core.options.settings import read_file
from unbroken.training.config import configure


def output_of(*args: Any, code: int = 0) -> str:
    result = CliRunner().invoke(app, list(map(str, args)))
    assert result.exit_code == code, result.output
    return result.output


def test_durations_and_step_counts() -> None:
    assert set(
        map(to_seconds, ["1h30m", "1 Hour, 30 mins", "1.5H", "01:30:00", timedelta(minutes=90)])
    ) == {5400}
    assert set(map(to_seconds, ["7d", "1w", "7-00:00:00", str(timedelta(days=7))])) == {604800}
    assert set(map(to_seconds, ["500ms", ".5s"])) == {0.5}
    assert set(
        map(
            to_steps,
            ["1500 Steps", "1,500 steps", "1_500steps", "1.5k steps", 1500, "1500", "1.5k"],
        )
    ) == {1500}


@pytest.mark.parametrize("value", [100, "100", "1k"])
def test_a_bare_number_counts_steps_only_where_a_time_is_not_possible(value: Any) -> None:
    config = configure(
        "60s", "auto", dict.fromkeys(("keep_every", "milestone_every", "snapshot_every"), value)
    )
    assert (
        config.keep_every
        == config.milestone_every
        == config.snapshot_every
        == (1000 if value == "1k" else 100)
    )
    for option in ("full_every", "copy_every"):
        with pytest.raises(ValueError, match=f"{option}.*give"):
            configure("60s", "auto", {option: value, "copy_to": "file:///backup"})


@pytest.mark.parametrize(
    "value", ["90", "1:30", "1,5h", "1h30", "1h-5m", "1 month", timedelta(seconds=-1)]
)
def test_an_ambiguous_or_negative_duration_is_refused(value: Any) -> None:
    with pytest.raises(ValueError, match="give a time with a unit"):
        to_seconds(value)


def test_numpy_integers_and_any_letter_case() -> None:
    typed: Any = {
        "total_steps": np.int64(9),
        "seed": np.uint8(3),
        "reduce": "Ring",
        "anomalies": "STOP",
        "hang_timeout": "NONE",
    }
    plain: Any = {
        "total_steps": 9,
        "seed": 3,
        "reduce": "ring",
        "anomalies": "stop",
        "hang_timeout": None,
    }
    assert repr(configure(timedelta(minutes=1), "MUST", typed)) == repr(
        configure("60s", "must", plain)
    )
    assert list(unbroken.Sampler(np.int64(8), global_batch=np.int32(2), seed=np.int64(1))) == list(
        unbroken.Sampler(8, global_batch=2, seed=1)
    )
    assert configure(None, None, {"keep_best": "pass@1 Max 2"}).keep_best == Best(
        metric="pass@1", largest=True, num=2
    )
    assert configure(None, None, {"keep_best": "Error Max"}).keep_best == Best(
        metric="Error Max", largest=False, num=1
    )


@pytest.mark.parametrize(("words", "value"), [("1 True YES on", True), ("0 FALSE no Off", False)])
def test_booleans_in_the_environment(
    monkeypatch: pytest.MonkeyPatch, words: str, value: bool
) -> None:
    for word in words.split():
        monkeypatch.setenv("UNBROKEN_ALLOW_LOSSY", word)
        assert configure(None, None, {}).allow_lossy is value


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_settings_file_saved_on_windows(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "a.toml").write_text(
        f"# {'.' * 80}\r\n[run]\r\nstart_from = '{'../' * 20}é'\r\n", encoding
    )
    assert read_file(str(tmp_path / "a.toml")).content == {"run": {"start_from": "../" * 20 + "é"}}


def test_a_quoted_number_in_a_settings_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a.toml").write_text('[run]\ntotal_steps = "10_000"')
    monkeypatch.setenv("UNBROKEN_CONFIG", str(tmp_path / "a.toml"))
    assert configure(None, None, {}).total_steps == 10_000


@pytest.mark.parametrize("line", ["%s = 1", "[%s]", "x = {%s = 1}"])
@pytest.mark.parametrize("part", ["a", '"#="'])
def test_a_key_with_thousands_of_dots_is_refused(tmp_path: Path, line: str, part: str) -> None:
    (tmp_path / "a.toml").write_text("[run]\n" + line % ".".join([part] * 20_000))
    with pytest.raises(ValueError, match=r"a\.toml:2: a key has more than 16 dots"):
        read_file(str(tmp_path / "a.toml"))


def test_a_bad_settings_file_is_refused_before_torch_is_needed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a.toml").write_text("[" + " " * 20_000 + "launch]\nunknown = 1")
    monkeypatch.setenv("UNBROKEN_CONFIG", str(tmp_path / "a.toml"))
    monkeypatch.setattr(launch_command, "distributed", None)
    with pytest.raises(UsageError, match=r"a\.toml:2: \[launch\] has no 'unknown'"):
        launch_command.parse([__file__], str(tmp_path))


def test_markup_and_escape_characters_are_printed_literally(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with unbroken.Store(tmp_path / "run") as store:
        store.save(
            np.int64(1), {"loss[val]": 1, "a[": {"b]": 2}, ":smile:": 3}, metrics={"pass@1": 0.5}
        )
    table = output_of("show", tmp_path / "run", "--variables")
    assert all(name in table for name in ("loss[val]", "a[/b]", ":smile:"))
    assert r"\x1b[2J" in output_of(
        "export", tmp_path / "run", "--to", tmp_path / "\x1b[2J", "--format", "Torch"
    )
    assert r"\x1b[2J" in output_of("ls", tmp_path / "no\x1b[2J", code=3)
    logger.warning("a\x1b[2J\rb\nc")
    assert capsys.readouterr().err == "unbroken: WARNING: a\\x1b[2J\\rb\nc\n"


@pytest.mark.long
def test_commands_accept_dir_at_branch(tmp_path: Path) -> None:
    with unbroken.Store(tmp_path) as store:
        store.save(1, {"step": 1})
    output_of("branch", tmp_path, 1, "hot")
    for command, *args in (["prune"], ["compact"], ["quantise"], ["repair", "--from", tmp_path]):
        args += ["--dry-run", "--json"]
        assert output_of(command, f"{tmp_path}@hot", *args) == output_of(
            command, tmp_path, "--lineage", "hot", *args
        )
    assert (
        json.loads(output_of("branch", f"{tmp_path}@hot", 1, "hotter", "--json"))["parent"] == "hot"
    )
    for command, *args in (["logs"], ["materialize", 1]):
        assert "'cold'" in output_of(command, f"{tmp_path}@cold", *args, code=3)
