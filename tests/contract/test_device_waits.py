"""How often a followed loop waits for its accelerator. Without one, test_device.py runs this file on the stand-in."""

import json

import pytest
import torch

from tests.contract.test_device import ACCELERATORS, Waits
from tests.rigs.ranks import run_ranks
from unbroken.training.own_loops.batch_digest import content_digest, digest_later

pytestmark = [pytest.mark.usefixtures("runtime")]


@pytest.mark.long
@pytest.mark.parametrize("kind", ACCELERATORS if torch.accelerator.device_count() > 1 else [])
def test_a_followed_ddp_step_with_36_buffers_waits_once(kind, tmp_path):
    for output in run_ranks(["-m", "tests.scripts.device_waits", str(tmp_path)], 2, {}, timeout_s=300):
        assert json.loads(output.splitlines()[-1]) == {"gathered": [1] * 4, "added": [1] * 4}


@pytest.mark.parametrize("kind", ACCELERATORS)
def test_a_batch_on_the_device_is_fingerprinted_without_a_wait(kind):
    batch = {"ids": torch.arange(6).view(2, 3).t(), "labels": [torch.ones(2), "text"]}
    moved = {"ids": batch["ids"].to(kind), "labels": [batch["labels"][0].to(kind), "text"]}
    with Waits() as waits:
        digest = digest_later(moved)
    moved.pop("ids").zero_()
    assert (waits.num, str(digest)) == (0, content_digest(batch))
