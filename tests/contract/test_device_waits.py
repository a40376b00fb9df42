"""How often a followed loop waits for its accelerator.

Without one, test_device.py runs this file on the stand-in.
"""

import json

import pytest
import torch

from tests.rigs.device import Waits
from tests.rigs.device_kinds import ANY_ACCELERATOR, SEVERAL_DEVICES
from tests.rigs.ranks import run_ranks
from unbroken.training.integrity.known_answers import wrong_answers
from unbroken.training.integrity.recomputation import Recomputation
from unbroken.training.own_loops.batch_digest import content_digest, digest_later

pytestmark = [pytest.mark.usefixtures("runtime")]


@pytest.mark.long
@pytest.mark.parametrize("kind", SEVERAL_DEVICES)
@pytest.mark.checkpoints_only  # a step record waits too
def test_a_followed_ddp_step_with_36_buffers_waits_once(kind, tmp_path):
    for output in run_ranks(
        ["-m", "tests.scripts.device_waits", str(tmp_path)], 2, {}, timeout_s=300
    ):
        assert json.loads(output.splitlines()[-1]) == {"gathered": [1] * 4, "added": [1] * 4}


@pytest.mark.parametrize("kind", ANY_ACCELERATOR)
def test_a_batch_on_the_device_is_fingerprinted_without_a_wait(kind):
    batch = {"ids": torch.arange(6).view(2, 3).t(), "labels": [torch.ones(2), "text"]}
    moved = {"ids": batch["ids"].to(kind), "labels": [batch["labels"][0].to(kind), "text"]}
    with Waits() as waits:
        digest = digest_later(moved)
    moved.pop("ids").zero_()
    assert (waits.num, str(digest)) == (0, content_digest(batch))


@pytest.mark.parametrize("kind", ANY_ACCELERATOR)
def test_operators_are_checked_without_a_wait(kind):
    model = torch.nn.Linear(4, 4).to(kind)
    x = torch.ones(2, 4).to(kind)
    check = Recomputation(x.device)
    try:
        model(x).sum().backward()
    finally:
        check.stop()
    with Waits() as waits:
        check._run("mm", {"self": x}, lambda: x @ x.T)
        wrong = wrong_answers({"mm": torch.float32}, x.device, 1)
    assert check.seen.keys() == {"addmm", "mm"}
    assert (waits.num, int(check.mismatches.sum()), int(wrong)) == (0, 0, 0)
