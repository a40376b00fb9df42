"""The keeping of the job's files works where hard links behave oddly (I27)."""

import os
from pathlib import Path

import pytest

from tests.rigs.fuse_clients import change_time_at_each_link, number_inodes_by_name
from unbroken.core.errors import Refused
from unbroken.worker.job_files.versions import SMALL_BYTES


@pytest.fixture(params=[change_time_at_each_link, number_inodes_by_name], autouse=True)
def client(request, monkeypatch):
    request.param(monkeypatch)


def test_a_checkpoint_that_the_set_up_leaves_alone_is_not_called_lost(job):
    with job.start():
        job.train()
        for _ in job.steps(1):
            Path("last.pt").write_text("trained")
    saved_ns = os.stat("last.pt").st_mtime_ns
    with job.start():
        job.train(1)
    assert (Path("last.pt").read_text(), os.stat("last.pt").st_mtime_ns) == ("trained", saved_ns)


def test_the_best_model_survives_a_set_up_that_saves_the_initial_one(job):
    for first in (0, 1):
        with job.start():
            Path("best").write_text("initial")
            job.train(first)
            for _ in job.steps(1):
                Path("best").write_text("trained")
    assert Path("best").read_text() == "trained"


def test_a_linked_checkpoint_that_native_code_overwrites_is_called_lost(job, monkeypatch):
    monkeypatch.setattr("fcntl.ioctl", no_reflinks)
    with job.start():
        job.train()
        for _ in job.steps(1):
            Path("last.pt").write_bytes(b"t" * (SMALL_BYTES + 1))
    with job.start():
        job.record.call(Path("last.pt").write_bytes, b"i" * (SMALL_BYTES + 1))
        with pytest.raises(Refused, match=r"overwritten .*last.pt, which could not be kept"):
            job.train(1)


def no_reflinks(*args):
    raise OSError(95, "Operation not supported")
