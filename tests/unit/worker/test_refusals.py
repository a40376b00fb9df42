"""A refusal is printed once, on its own line, and without the name of our class."""

import sys

import pytest

from unbroken.cli.run import _closing_lines
from unbroken.cluster.launcher.progress import Progress
from unbroken.cluster.launcher.root_cause import explain, root_cause, whole_message
from unbroken.cluster.outcome import Outcome
from unbroken.core import errors, log
from unbroken.core.restarts.failures import Failure
from unbroken.core.restarts.restart_policy import Options, decide
from unbroken.diagnosis.causes import GiveUpReport
from unbroken.worker.exits import report_error, write_error_file

KINDS = [errors.NoCheckpoint, errors.LayoutMismatch, errors.BelowFloor, errors.GaveUp]
TEXTS = ["Use another folder.", "other facts:\n  units: 4, now 8\nUse another folder."]


@pytest.fixture(autouse=True)
def error_file(tmp_path, monkeypatch):
    path = tmp_path / "0" / "error.json"
    path.parent.mkdir()
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(path))
    monkeypatch.setattr(log, "_refusals", [])
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)
    yield str(path)
    for name in ("last_type", "last_value", "last_traceback"):
        vars(sys).pop(name, None)


def end_launch(code, path):
    """Print the launcher's last lines, and return what the other views show."""
    rank, error = root_cause({0: (code, path)})
    message = whole_message(code, path)
    failure = Failure(at_s=0, codes=((0, code),), rank=rank, error=error, message=message)
    failure = explain(failure, {0: path}, Progress(), was_oom_kill=False)
    reason = decide(0, [failure], Options()).reason
    gave_up = GiveUpReport.of(reason, failure, "n1")
    outcome = Outcome(exit_code=code, reason=reason, failures=(failure,), gave_up=gave_up)
    for line in _closing_lines(outcome):
        print(line, file=sys.stderr)
    return gave_up.text


@pytest.mark.parametrize("is_local", [True, False], ids=["on this node", "on another"])
@pytest.mark.parametrize("text", TEXTS, ids=["short", "long"])
@pytest.mark.parametrize("kind", KINDS)
def test_ranks_and_launcher_print_it_once(links, error_file, capfd, kind, text, is_local):
    print("53/4000", end="", file=sys.stderr)
    if is_local:
        for words in (text, text, f"rank 0: {text}"):
            report_error(kind(words))
    else:
        write_error_file(kind(text), None)
    shown = end_launch(kind.exit_code, error_file)
    printed = capfd.readouterr().err
    assert printed.startswith(f"53/4000\nunbroken: ERROR: {text}\n")
    assert printed.count(text[:10]) == 1
    assert text[:10] in shown and kind.__name__ not in printed + shown


@pytest.mark.parametrize(("folder", "count"), [("attempt_0", 1), ("not torchrun's", 2)])
def test_the_ranks_of_a_plain_torchrun_print_it_once(tmp_path, monkeypatch, capfd, folder, count):
    for rank in "01":
        (tmp_path / folder / rank).mkdir(parents=True)
        monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(tmp_path / folder / rank / "error.json"))
        monkeypatch.setattr(log, "_refusals", [])
        report_error(errors.Refused(TEXTS[0]))
    assert capfd.readouterr().err == count * f"unbroken: ERROR: {TEXTS[0]}\n"


def test_the_error_that_has_caused_it_keeps_its_traceback(capfd):
    with pytest.raises(errors.Refused) as raised:
        try:
            {}["dog"]
        except KeyError as error:
            raise errors.Refused(TEXTS[0]) from error
    report_error(raised.value)
    printed = capfd.readouterr().err
    assert printed.startswith("Traceback")
    assert printed.endswith(f"KeyError: 'dog'\nunbroken: ERROR: {TEXTS[0]}\n")


def test_a_crash_reporter_still_gets_it(monkeypatch):
    seen = []
    monkeypatch.setattr(sys, "excepthook", lambda kind, *_: seen.append(kind))
    report_error(errors.Refused(TEXTS[0]))
    assert seen == [errors.Refused]


def test_an_error_about_a_name_that_the_locale_cannot_read_reaches_the_launcher(error_file):
    name = "é".encode().decode("ascii", "surrogateescape")
    write_error_file(OSError(f"{name} is truncated"), None)
    assert root_cause({0: (1, error_file)})[1].endswith(r"OSError: \udcc3\udca9 is truncated")
