"""The drivers of sessions whose tests never enter a loop."""

from unbroken.training.own_loops.driver import OwnLoopDriver
from unbroken.training.own_loops.own_data import OwnLoopData
from unbroken.training.run_loop.driver import RunDriver


def driver_of(live):
    hooks = dict.fromkeys(("enter", "finish", "hand_over", "release"))
    if isinstance(live.source, OwnLoopData):
        return OwnLoopDriver(live=live, data=live.source, **hooks)
    return RunDriver(live=live, **hooks)
