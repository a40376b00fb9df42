"""The communication thread must not outlive its work: a daemon thread that frees torch objects
while Python exits aborts the process.
"""

import time

import pytest
import torch

from unbroken.training.run_loop.step.comm_thread import CommThread

pytestmark = pytest.mark.long


def test_finished_work_is_freed_before_abandon_returns():
    freed = []

    class Work:
        def __call__(self):
            return 7

        def __del__(self):
            # Releases the GIL, as the destructors of tensors and process groups do.
            time.sleep(0.05)
            freed.append(True)

    thread = CommThread(torch.device("cpu"))
    assert thread.submit(Work()).result(60) == 7
    thread.abandon()
    assert freed
