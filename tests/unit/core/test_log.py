"""The library's messages beside a trainer's progress bar and a script's own logging."""

import logging

import pytest

from unbroken.core.log import logger, warn_once


def test_a_message_does_not_continue_the_line_of_a_progress_bar(capsys, monkeypatch):
    tqdm = pytest.importorskip("tqdm").tqdm
    monkeypatch.setattr(tqdm, "monitor_interval", 0)  # starts no thread
    with tqdm(total=50):
        logger.info("Resumed.")
        lines = capsys.readouterr().err.splitlines()
    assert "0/50" in lines[lines.index("unbroken: Resumed.") + 1 :][-1]


def test_a_script_that_disables_the_existing_loggers_still_gets_our_messages(capsys, monkeypatch):
    monkeypatch.setattr(logger, "disabled", True)  # as `dictConfig` and `fileConfig` do by default
    logging.disable()
    try:
        logger.info("Resumed.")
        logger.debug("A detail.")
    finally:
        logging.disable(logging.NOTSET)
    assert capsys.readouterr().err.split() == ["unbroken:", "Resumed."]


def test_the_handler_writes_the_level(capsys):
    for tell in (logger.info, logger.warning, logger.error):
        tell("text")
    lines = capsys.readouterr().err.splitlines()
    assert lines == ["unbroken: text", "unbroken: WARNING: text", "unbroken: ERROR: text"]


def test_each_owner_warns_once_of_each_subject(capsys):
    class Owner: ...

    first, second = Owner(), Owner()
    for number, (owner, about) in enumerate([(first, ""), (first, ""), (first, "b"), (second, "")]):
        warn_once(owner, f"{number}", about=about)
    assert capsys.readouterr().err.split()[2::3] == ["0", "2", "3"]
