"""The library's messages beside a trainer's progress bar."""

import pytest

from unbroken.core.log import logger


def test_a_message_does_not_continue_the_line_of_a_progress_bar(capsys, monkeypatch):
    tqdm = pytest.importorskip("tqdm").tqdm
    monkeypatch.setattr(tqdm, "monitor_interval", 0)  # starts no thread
    with tqdm(total=50):
        logger.info("Resumed.")
        lines = capsys.readouterr().err.splitlines()
    assert "0/50" in lines[lines.index("unbroken: Resumed.") + 1 :][-1]
