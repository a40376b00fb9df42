"""The stored form of an archive's identity, in the copy and in the run folder."""

from pathlib import Path

from unbroken.store.copies.identity import is_recorded_copy
from unbroken.store.tiers.disk import DiskTier

GOLDEN = Path(__file__).with_name("identity")


def test_a_stored_identity_is_found_by_its_url():
    run, copy = DiskTier(str(GOLDEN / "run")), DiskTier(str(GOLDEN / "copy"))
    assert is_recorded_copy(run, copy, "s3://bucket/gpt")
    assert not is_recorded_copy(run, copy, "s3://bucket/other")
