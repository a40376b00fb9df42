"""The emulator behaves as NVIDIA's and torch's manuals say. Nothing here uses unbroken."""

# ruff: noqa: F811

import os
import subprocess
import sys
import textwrap

import pytest

from tests.rigs import cuda
from tests.rigs.cuda.fixture import gpus  # noqa: F401

pytestmark = [pytest.mark.long, pytest.mark.skipif(cuda.has_real_gpus(), reason="GPUs are real")]

START = """
import ctypes, os, signal, subprocess, sys, threading, time, pytest, torch
ones = torch.ones(4, device="cuda")
"""

PROGRAMS = {
    "work is late, and only an event orders two streams": """
        pinned, side = torch.zeros(4, pin_memory=True), torch.cuda.Stream()
        with torch.cuda.stream(side):  # a first use is slow, and must not outlast the sleep
            ones.mul_(1).sum().item()
        torch.cuda._sleep(5 * 10**9)
        ones.mul_(2)
        with torch.cuda.stream(side):
            assert ones.sum().item() == 4
            side.wait_stream(torch.cuda.default_stream())
            pinned.copy_(ones, non_blocking=True)
        assert not pinned.any()
        side.synchronize()
        assert pinned.sum() == 8
    """,
    "a bad index is a late and sticky error, with an Xid": """
        import pynvml
        pynvml.nvmlInit()
        events = pynvml.nvmlEventSetCreate()
        pynvml.nvmlDeviceRegisterEvents(pynvml.nvmlDeviceGetHandleByIndex(0), 8, events)
        index = torch.tensor([9], device="cuda")
        torch.cuda._sleep(10**8)
        ones.index_select(0, index)
        for _ in range(2):
            with pytest.raises(RuntimeError, match="device-side assert"):
                ones.sum().item()
        assert pynvml.nvmlEventSetWait_v2(events, 1000).eventData == 43
    """,
    "a forked child has no CUDA, and the host cannot read device memory": """
        if not (child := os.fork()):
            with pytest.raises(RuntimeError, match="forked"):
                torch.ones(1, device="cuda")
            ctypes.string_at(ones.data_ptr(), 1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGSEGV
    """,
    "a graph draws what eager code would, and another thread can spoil its capture": """
        torch.manual_seed(0)
        eager = [torch.rand_like(ones).tolist() for _ in range(2)]
        with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
            drawn = torch.rand_like(ones)
        torch.manual_seed(0)
        assert [graph.replay() or drawn.tolist() for _ in range(2)] == eager
        (event := torch.cuda.Event()).record()
        with pytest.raises(RuntimeError, match="capture"), torch.cuda.graph(torch.cuda.CUDAGraph()):
            ones.add_(1)
            (thread := threading.Thread(target=torch.cuda.synchronize)).start()
            thread.join()
    """,
    "the memory of a killed process is freed late": """
        free = torch.cuda.mem_get_info()[0]
        code = "import os, torch; x = torch.empty(1 << 28, device='cuda'); os.kill(os.getpid(), 9)"
        subprocess.run([sys.executable, "-c", code])
        assert torch.cuda.mem_get_info()[0] < free - (1 << 30)
        with pytest.raises(torch.OutOfMemoryError):
            torch.empty(free - (1 << 29), dtype=torch.uint8, device="cuda")
        while torch.cuda.mem_get_info()[0] != free:
            time.sleep(0.05)
    """,
}


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", PROGRAMS)
def test_as_on_a_gpu(gpus, name):
    env = {key: value for key, value in (os.environ | gpus()).items() if value is not None}
    program = START + textwrap.dedent(PROGRAMS[name])
    done = subprocess.run([sys.executable, "-c", program], env=env, capture_output=True, text=True)
    assert not done.returncode, done.stderr
