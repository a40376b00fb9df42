"""Which process groups span the copies of a command, and where a container has room for sockets."""

import errno
import os
import socket

import pytest

from unbroken.core.errors import Refused
from unbroken.core.host.runtime import runtime_directory, scratch_directory
from unbroken.core.scheduler.platforms import own_copy


@pytest.mark.parametrize(
    ("variables", "rank", "world_size", "host", "is_one_job"),
    [
        ("RANK=1 WORLD_SIZE=3", 1, 3, "head", True),
        ("PMI_RANK=1 PMI_SIZE=2", 1, 2, "localhost", True),
        ("SLURM_PROCID=2 SLURM_STEP_NUM_TASKS=4", 2, 4, "head", True),
        ("SKYPILOT_NODE_RANK=1 SKYPILOT_NUM_NODES=2", 1, 2, "10.0.0.1", True),
        # The script spawns a rank for each device.
        ("RANK=1 WORLD_SIZE=16 PET_NODE_RANK=1 PET_NNODES=2 MASTER_ADDR=head", 9, 16, "head", True),
        # Sweeps
        ("RANK=0 WORLD_SIZE=2", 0, 1, "localhost", False),
        ("RANK=0 WORLD_SIZE=2 MASTER_ADDR=head", 0, 8, "localhost", False),
        ("SLURM_PROCID=0 SLURM_STEP_NUM_TASKS=2", 0, 2, "localhost", False),
        ("SLURM_PROCID=0 SLURM_STEP_NUM_TASKS=2", 0, 8, "own-name", False),
        ("RANK=1 WORLD_SIZE=2", 0, 2, "head", False),
    ],
)
def test_only_a_group_across_all_copies_is_one_job(variables, rank, world_size, host, is_one_job):
    copy = own_copy(dict(word.split("=") for word in variables.split()))
    assert copy.has_rank(rank, world_size, host) == is_one_job


@pytest.mark.parametrize(
    "env",
    [
        {"RANK": "16"},
        {"RANK": "2", "WORLD_SIZE": "2"},
        {"RANK": "-1", "WORLD_SIZE": "2"},
        {"SM_HOSTS": "[", "SM_CURRENT_HOST": "algo-1"},
    ],
)
def test_incomplete_variables_place_nothing(env):
    assert own_copy(env) is None


def test_tmpdir_serves_if_nothing_else_is_writable(runtime, monkeypatch):
    writable = os.environ["XDG_RUNTIME_DIR"]
    monkeypatch.setattr(os, "access", lambda path, mode: path == writable)
    monkeypatch.setenv("XDG_RUNTIME_DIR", "/usr")
    with pytest.raises(Refused, match="mount a writable /tmp"):
        runtime_directory()
    monkeypatch.setenv("TMPDIR", writable)
    assert os.path.dirname(runtime_directory()) == writable


def test_a_tmpdir_without_sockets_is_passed_over(runtime, tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(socket.socket, "bind", refuse)
    assert os.path.dirname(scratch_directory("launch")) == runtime_directory()
    assert not list(tmp_path.iterdir())
