"""The launcher's messages in a log that a worker's progress bar shares."""

import contextlib

from unbroken.cli.output import say_on_own_line


def test_a_message_ends_an_unfinished_line_and_adds_no_empty_one(tmp_path):
    with open(tmp_path / "log", "w", buffering=1) as log, contextlib.redirect_stderr(log):
        say_on_own_line("one")
        print("53/4000", end="", file=log, flush=True)
        say_on_own_line("two")
        say_on_own_line("three")
    assert (
        tmp_path / "log"
    ).read_text() == "unbroken: one\n53/4000\nunbroken: two\nunbroken: three\n"
