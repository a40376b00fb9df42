"""Pinning on Ascend, against a mock of `torch_npu.npu.npurt()`. This was not run on an NPU."""

import mmap
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from unbroken.snapshot.capture import device_copy
from unbroken.snapshot.capture.device_copy import PinningFailed


@pytest.fixture
def runtime():
    return mock.Mock(spec=["npuHostRegister", "npuHostUnregister"])


def pin_two_chunks(**package):
    with (
        mock.patch.object(torch, "get_device_module", return_value=SimpleNamespace(**package)),
        mock.patch.object(device_copy, "PIN_BYTES", mmap.PAGESIZE),
    ):
        return device_copy.pin(memoryview(mmap.mmap(-1, 2 * mmap.PAGESIZE)), torch.device("cpu"))


def test_each_chunk_is_pinned_with_canns_flag_and_released(runtime):
    runtime.npuHostRegister.return_value = 0
    unpin = pin_two_chunks(npurt=lambda: runtime)
    first, second = (call.args for call in runtime.npuHostRegister.call_args_list)
    assert first[1:] == second[1:] == (mmap.PAGESIZE, 0x10000000)
    runtime.npuHostUnregister.assert_not_called()
    unpin()
    assert runtime.npuHostUnregister.call_args_list == [mock.call(second[0]), mock.call(first[0])]


@pytest.mark.parametrize("refusal", [507899, RuntimeError("error 507899")])
def test_a_refusal_releases_the_earlier_chunks(runtime, refusal):
    runtime.npuHostRegister.side_effect = [0, refusal]
    with pytest.raises(PinningFailed, match="507899"):
        pin_two_chunks(npurt=lambda: runtime)
    runtime.npuHostUnregister.assert_called_once()


@pytest.mark.parametrize("package", [{}, {"npurt": mock.Mock(side_effect=RuntimeError("npurt"))}])
def test_a_package_that_cannot_pin_is_reported(package):
    with pytest.raises(PinningFailed, match="npurt"):
        pin_two_chunks(**package)


def test_cuda_gets_its_own_flag():
    runtime = mock.Mock(**{"cudaHostRegister.return_value": 0})
    pin_two_chunks(cudart=lambda: runtime)()
    runtime.cudaHostRegister.assert_called_with(mock.ANY, mmap.PAGESIZE, 1)
    assert runtime.cudaHostUnregister.call_count == 2
