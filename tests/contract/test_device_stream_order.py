"""A snapshot's streams wait for the training's, however far the host has run ahead.

Each test queues a kernel that sleeps, so that a missing wait reads old bytes.
"""

import threading

import pytest
import torch

from tests.rigs import trailed_job
from tests.rigs.device_kinds import ACCELERATORS, or_skipped
from unbroken.core.ports import arm
from unbroken.snapshot.capture.device_copy import BackgroundCopy, DeviceCopy
from unbroken.snapshot.capture.streams import follow_training
from unbroken.snapshot.slots import checksum
from unbroken.state.tree import flatten
from unbroken.training.rescue.boundary import Boundary

pytestmark = pytest.mark.usefixtures("runtime")


@pytest.fixture(params=or_skipped([kind for kind in ACCELERATORS if kind == "cuda"], "CUDA"))
def device(request):
    return torch.device(request.param, torch.cuda.current_device())


def queue_sleep():
    """Return the event of its end."""
    torch.cuda._sleep(200_000_000)
    return torch.cuda.current_stream().record_event()


def piece_of(tensor):
    (item,) = flatten(tensor, "/weight", kind="parameter")
    return item.piece


@pytest.mark.parametrize("is_later", [False, True])
def test_a_copy_has_the_bytes_of_the_kernels_before_it(device, is_later):
    weight = torch.zeros(1024, device=device)
    piece, target = piece_of(weight), memoryview(bytearray(weight.nbytes))
    for value in (1, 2):  # the first copy allocates, which waits
        copy = DeviceCopy(device)
        queue_sleep()
        weight.fill_(value)
        copy.fingerprint(piece, weight)
        copy.copy(piece, weight, target, later=is_later)
        copy.submit(is_beside_training=False)
        assert copy.finish()[piece].checksum == checksum(target)
        assert target.cast("f").tolist() == [value] * 1024


def test_a_failed_copy_ends_only_after_its_kernels(device, monkeypatch):
    """They read tensors that the caller then releases."""
    weight, copy = torch.zeros(1024, device=device), DeviceCopy(device)
    copy.fingerprint(piece_of(weight), weight)
    copy.submit(is_beside_training=False)
    slept = queue_sleep()
    follow_training(device)
    monkeypatch.setattr(copy, "_finish_ring", lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        copy.finish()
    assert slept.query()


def test_the_time_of_a_background_copy_includes_its_fingerprints(device):
    found, copied = [], threading.Event()
    copied.set()
    BackgroundCopy(0, device, lambda: None, copied).result.result()  # the first one imports much
    slept = queue_sleep()
    follow_training(device)
    BackgroundCopy(0, device, lambda: found.append(slept.query()), copied).result.result()
    assert found == [True]


@pytest.mark.filterwarnings("ignore:step . was interrupted")
def test_a_trailing_snapshot_waits_for_the_clones_of_its_boundary(
    device, directory, monkeypatch, request
):
    keep, slept, found = Boundary.keep, [], []
    monkeypatch.setattr(Boundary, "keep", lambda self: slept.append(queue_sleep()) or keep(self))
    arm("trail.copied", lambda: found.append(slept[-1].query()))
    request.addfinalizer(lambda: arm("trail.copied", None))
    trailed_job.train(directory, fail_in=6, after=lambda job, _: job.release(), device=device)
    assert len(found) >= 4 and all(found)
    assert trailed_job.train(directory, device=device) == (5, trailed_job.plain(device))
