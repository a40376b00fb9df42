"""JSON output in a locale that cannot represent the text."""

import io
import json

import pytest

from unbroken.cli.output import print_json


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
def test_any_text_is_valid_utf8_json(monkeypatch, encoding):
    stream = io.TextIOWrapper(io.BytesIO(), encoding=encoding)
    monkeypatch.setattr("sys.stdout", stream)
    undecoded = "/données".encode().decode("ascii", "surrogateescape")
    print_json({"text": "é训练🙂", "paths": [undecoded], "loss": float("nan")})
    assert json.loads(stream.buffer.getvalue().decode()) == {
        "text": "é训练🙂",
        "paths": ["/données"],
        "loss": None,
    }
