"""AWS profiles and regions.

The only client here has keys and a loopback endpoint, so it never asks a metadata service.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest
from obstore.exceptions import GenericError, UnauthenticatedError

from unbroken.core.errors import Permanent, Transient
from unbroken.store.tiers import aws_profile
from unbroken.store.tiers.bucket import Bucket
from unbroken.store.tiers.responses import Secrets, explained

KEYS = "[default]\naws_access_key_id = AKIAFIRST\naws_secret_access_key = top%secret\n"


@pytest.fixture(autouse=True)
def isolated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    monkeypatch.setitem(sys.modules, "obstore.auth.boto3", None)


@pytest.fixture
def signatures(isolated: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Serve the 301 of a bucket in another region, and collect the Authorization headers."""
    seen = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            seen.append(self.headers["Authorization"])
            self.send_response_only(301)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        for name in ("AWS_ENDPOINT_URL", "AWS_METADATA_ENDPOINT"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield seen
        server.shutdown()


def test_the_default_profile_signs_requests_and_a_wrong_region_is_named(
    tmp_path: Path, signatures: list[str]
) -> None:
    (tmp_path / "credentials").write_text(KEYS)
    (tmp_path / "config").write_text("[default]\nregion = eu-west-3\n")
    bucket = Bucket("s3://bucket/run")
    assert bucket.place.credentials is not None and bucket.place.endpoint.startswith(
        "http://127.0.0.1:"
    )
    with pytest.raises(Permanent, match="set AWS_REGION"):
        bucket.read("a", 0, None)
    assert "AKIAFIRST/" in signatures[0] and "/eu-west-3/" in signatures[0]


def test_rotated_keys_are_read_again(tmp_path: Path) -> None:
    (tmp_path / "credentials").write_text(KEYS)
    provider = aws_profile.provider()
    (tmp_path / "credentials").write_text(KEYS.replace("FIRST", "SECOND"))
    assert provider()["access_key_id"] == "AKIASECOND"


@pytest.mark.parametrize("variable", ["AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE"])
def test_the_environment_comes_first(
    variable: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "config").write_text(KEYS + "region = eu-west-3\n")
    monkeypatch.setenv(variable, "set")
    monkeypatch.setenv("AWS_REGION", "us-west-2")
    assert (aws_profile.provider(), aws_profile.region()) == (None, "")


def test_a_named_profile_must_exist_and_a_role_needs_boto3(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_PROFILE", "work")
    with pytest.raises(ValueError, match="'work' was not found"):
        aws_profile.provider()
    (tmp_path / "config").write_text("[profile work]\nrole_arn = some-role\n")
    with pytest.raises(ValueError, match="pip install boto3"):
        aws_profile.provider()
    monkeypatch.setitem(
        sys.modules,
        "obstore.auth.boto3",
        SimpleNamespace(Boto3CredentialProvider=lambda ttl: lambda: {"ttl": ttl}),
    )
    assert aws_profile.provider()()["ttl"] < timedelta(minutes=10)


def test_a_damaged_file_is_reported_without_its_content(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "credentials").write_text("aws_secret_access_key = hunter2")
    assert aws_profile.provider() is None
    assert "not a valid INI file" in caplog.text and "hunter2" not in caplog.text


def test_an_expired_token_is_retried_if_a_provider_can_replace_it() -> None:
    error = GenericError("status code: 400 Bad Request: <Code>ExpiredToken</Code>")
    assert [type(explained("a", error, Secrets(), can_refresh=can)) for can in (True, False)] == [
        Transient,
        Permanent,
    ]


@pytest.mark.parametrize(
    ("scheme", "prefix"), [("s3", "AWS_"), ("gs", "GOOGLE_"), ("az", "AZURE_")]
)
def test_each_cloud_gets_its_own_advice(scheme: str, prefix: str) -> None:
    assert f"set {prefix}" in str(
        explained("a", UnauthenticatedError("refused"), Secrets(), scheme)
    )
