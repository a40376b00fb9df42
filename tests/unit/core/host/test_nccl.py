"""NCCL's settings, and what `doctor` makes of them. The adapter is a folder that stands for one."""

import math
import os

import pytest

from unbroken.core.host import nccl
from unbroken.health.doctor.checks import link_flaps


@pytest.fixture(autouse=True)
def host(tmp_path, monkeypatch):
    (tmp_path / "adapters/mlx5_0").mkdir(parents=True)
    monkeypatch.setattr(nccl, "ADAPTERS", str(tmp_path / "adapters"))
    monkeypatch.setattr(nccl, "SYSTEM_FILE", str(tmp_path / "system.conf"))
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in [name for name in os.environ if name.startswith("NCCL_")]:
        monkeypatch.delenv(name)


def test_the_environment_comes_before_the_users_file_and_that_before_the_systems(
    tmp_path, monkeypatch
):
    assert round(nccl.rdma().retry_s) == 30
    (tmp_path / "system.conf").write_text("# a remark\nNCCL_IB_TIMEOUT=18\nNCCL_IB_RETRY_CNT=7\n")
    assert round(nccl.rdma().retry_s, 1) == 7.5
    (tmp_path / ".nccl.conf").write_text("NCCL_IB_TIMEOUT=21")
    assert round(nccl.rdma().retry_s) == 60
    (tmp_path / "other.conf").write_bytes(b"\xff\nNCCL_IB_TIMEOUT=22\n")
    monkeypatch.setenv("NCCL_CONF_FILE", str(tmp_path / "other.conf"))
    assert round(nccl.rdma().retry_s) == 120
    monkeypatch.setenv("NCCL_IB_TIMEOUT", "0")
    assert nccl.rdma().retry_s == math.inf


def test_without_an_adapter_or_with_it_disabled_nccl_uses_tcp(tmp_path, monkeypatch):
    monkeypatch.setenv("NCCL_IB_DISABLE", "1")
    assert nccl.rdma() is None
    monkeypatch.delenv("NCCL_IB_DISABLE")
    (tmp_path / "adapters/mlx5_0").rmdir()
    assert nccl.rdma() is None


@pytest.mark.parametrize("advice", ["NCCL_IB_TIMEOUT=22", "NCCL_IB_RESILIENCY_PORT_FAILOVER=1"])
def test_each_advice_of_doctor_ends_its_warning(monkeypatch, advice):
    before = link_flaps(nccl.rdma())
    assert before.status == "warning" and advice in before.remedy
    monkeypatch.setenv(*advice.split("="))
    assert link_flaps(nccl.rdma()).status == "ok"
