"""A real S3 server behind a proxy that answers as Alibaba OSS does. OSS itself is not tested."""

import warnings

import pytest
import torch

import unbroken
from tests.rigs.lossy_proxy import lossy_proxy
from unbroken.core.errors import CheckpointWarning, Permanent
from unbroken.store.tiers.choose import tier_at
from unbroken.store.tiers.probe import LOWER_LEVEL, settled

pytestmark = pytest.mark.long


def refusal(status, code):
    body = f"<Error><Code>{code}</Code></Error>"
    return (
        f"HTTP/1.1 {status} No\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n{body}"
    ).encode()


def oss(*, versioned=False, status=400, code="NotImplemented"):
    """With versioning, OSS ignores x-oss-forbid-overwrite."""

    def answer(request, forward):
        head, separator, body = request.partition(b"\r\n\r\n")
        if b"\r\nif-none-match:" in head.lower():
            return refusal(status, code)
        if head.startswith(b"POST") and b"?delete" in head:
            return refusal(405, "MethodNotAllowed")
        if b"\r\nx-oss-forbid-overwrite: true" in head.lower() and not versioned:
            found = forward(head + b"\r\nIf-None-Match: *" + separator + body)
            return refusal(409, "FileAlreadyExists") if found.startswith(b"HTTP/1.1 412") else found
        return forward(request)

    return answer


@pytest.fixture
def proxy(s3, monkeypatch):
    with lossy_proxy(s3.endpoint) as proxy:
        for name, value in (s3.environment() | {"AWS_ENDPOINT_URL": proxy.endpoint}).items():
            monkeypatch.setenv(name, value)
        yield proxy


@pytest.mark.parametrize(
    ("server", "warning"), [(oss(), ""), (oss(status=501), ""), (oss(versioned=True), LOWER_LEVEL)]
)
def test_checkpoints_are_saved_pruned_and_loaded(s3, proxy, server, warning):
    proxy.answer, url = server, s3.place()
    assert settled(tier_at(url))[1] == warning
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", CheckpointWarning)
        with unbroken.Store(url, keep=1) as store:
            for step in (1, 2):
                store.save(
                    step, {"w": torch.full((2_000_000,), float(step)), "step": step}, wait=True
                )
    assert unbroken.Store(url).load()["w"].unique().tolist() == [2]
    assert len(tier_at(url).list("packs")) == 1


def test_I16_no_other_refusal_drops_the_condition(s3, proxy):
    proxy.answer, tier = oss(code="BadDigest"), tier_at(s3.place())
    with pytest.raises(Permanent, match="BadDigest"):
        tier.create("entry", [b"1"])
    assert tier.list("") == []
