"""An upload whose parts come from another bucket, as in `unbroken replicate`."""

import random

from unbroken.store.tiers.bucket import PART_BYTES, Bucket


def test_an_upload_may_read_its_parts_from_a_bucket(tmp_path):
    (tmp_path / "east").mkdir()
    (tmp_path / "west").mkdir()
    data = random.Random(0).randbytes(PART_BYTES + 5)
    (tmp_path / "east/pack").write_bytes(data)
    east, west = (Bucket(f"file://{tmp_path / name}") for name in ("east", "west"))
    parts = (east.read("pack", start, PART_BYTES)[0] for start in (0, PART_BYTES))
    assert west.upload("pack", parts, "mark") == len(data)
    assert (tmp_path / "west/pack").read_bytes() == data
