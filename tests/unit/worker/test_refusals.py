"""How a worker reports the error that ends it."""

import sys

import pytest

from unbroken.core.errors import Refused
from unbroken.worker.exits import report_error


@pytest.mark.parametrize(("kind", "has_traceback"), [(Refused, False), (ValueError, True)])
def test_a_refusal_is_printed_without_a_traceback(
    kind, has_traceback, tmp_path, monkeypatch, capsys
):
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(tmp_path / "error.json"))
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)
    for name in ("last_type", "last_value", "last_traceback"):
        monkeypatch.setattr(sys, name, None, raising=False)
    with pytest.raises(kind) as raised:
        raise kind("use a new run folder")
    report_error(raised.value)
    printed = capsys.readouterr().err
    assert "use a new run folder" in printed
    assert ("Traceback" in printed) == has_traceback
