"""A build of torch for CUDA on which CUDA does not start."""

import pytest
import torch

from unbroken.cluster import device_check
from unbroken.health.job.preflight import judge_preflight


@pytest.mark.parametrize(
    ("listed", "count", "has_file", "passes"),
    [
        (None, 8, False, False),
        ("0,1", 0, False, False),
        (None, 0, True, False),
        (None, 0, False, True),
        ("", 0, True, True),
    ],
    ids=["counted", "listed", "device file", "no GPU", "hidden"],
)
def test_a_node_with_gpus_does_not_pass_on_its_cpu(
    listed, count, has_file, passes, tmp_path, monkeypatch
):
    monkeypatch.setattr(
        device_check,
        "current_accelerator",
        lambda check_available=False: None if check_available else torch.device("cuda"),
    )
    monkeypatch.setattr(device_check, "device_count", lambda: count)
    monkeypatch.setattr(device_check, "NVIDIA_FILES", str(tmp_path / "nvidia*"))
    monkeypatch.setattr(
        device_check,
        "whole_environment",
        lambda: {} if listed is None else {"CUDA_VISIBLE_DEVICES": listed},
    )
    if has_file:
        (tmp_path / "nvidia0").touch()
    result = judge_preflight([device_check.check_own_device("n1", 0, 0)], [])
    assert result.passed == passes
    assert passes or "cuda does not start" in result.problems[0]
