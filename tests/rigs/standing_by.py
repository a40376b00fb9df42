"""A hot standby in the test's process, which is promoted as soon as it waits."""

import contextlib
import os
from unittest import mock

from unbroken.worker.standby import parking


class PromotedAtOnce(parking.Parking):
    """`waited` lists where it has waited. `on_wait` runs then, and raises to stay a standby."""

    def __init__(self, on_wait):
        super().__init__(parking.Rules(log="", is_guarded=True))
        for descriptor in self._streams.values():
            os.close(descriptor)
        self.waited = []
        self._on_wait = on_wait

    def report(self, where, more=""):
        self.waited.append(where)
        self.is_promoted.set()
        try:
            self._on_wait()
        except Exception:
            self.is_promoted.clear()
            raise


@contextlib.contextmanager
def standing_by(on_wait=lambda: None):
    standby = PromotedAtOnce(on_wait)
    with mock.patch.object(parking, "_current", standby), standby.after_set_up:
        yield standby
