"""The library's messages beside a trainer's progress bar and a script's own logging."""

import logging

import pytest

from unbroken.core.log import logger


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
