"""The worker's side of hang detection. The watchdog itself runs in the node's agent.

The rank writes its progress to a shared page, the *heartbeat*. If the rank is late, the watchdog
asks a thread here for samples of the training thread. Signal handlers dump the stacks and exit.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
from collections.abc import Callable
from functools import partial

import msgspec

from unbroken.agent.client import AgentClient
from unbroken.agent.heartbeat import Heartbeat
from unbroken.core.errors import UnbrokenError, describe
from unbroken.core.host.os import heed_watchdog, ignore_watchdog
from unbroken.core.limits import DUMP_WAIT_S
from unbroken.core.log import logger
from unbroken.core.ports import Clock, environment
from unbroken.core.protocol.messages import Watch, Watched
from unbroken.diagnosis.evidence import take_sample
from unbroken.diagnosis.gloo_abort import hold_aborts, release_aborts
from unbroken.training.collectives.transport import own_transport
from unbroken.worker import rank_errors, stages
from unbroken.worker.attach.trainings import nearest_training
from unbroken.worker.link import Staged


class WatchdogClient:
    """Registers this rank with the watchdog.

    `hang_timeout` is in seconds, "auto" to learn it, or None to disable detection.

    A rank with an accelerator passes its `stream_probe`.
    """

    def __init__(
        self,
        hang_timeout: float | str | None,
        clock: Clock,
        *,
        probe: Callable[[], bool] | None = None,
    ) -> None:
        self.heartbeat = Heartbeat(clock.monotonic)
        self._hang_timeout = hang_timeout
        self._probe = probe
        self._fd = -1
        self._sampler: _Sampler | None = None
        self.heartbeat.on_loop = partial(
            _report_stage, 0.0 if isinstance(hang_timeout, str) else hang_timeout
        )

    def start(self, link: AgentClient) -> None:
        """Register with the agent; call again after it is replaced.

        Does nothing in interactive sessions, where long pauses are normal.
        """
        self.stop()
        if self._hang_timeout is None or hasattr(sys, "ps1") or "IPython" in sys.modules:
            return
        timeout_s = self._hang_timeout if isinstance(self._hang_timeout, float) else None
        watch = Watch(timeout_s=timeout_s, aloud=not _launcher_reports(), transport=own_transport())
        try:
            _, fds = link.ask(watch, Watched)
        except UnbrokenError as error:  # safe: training needs no watchdog
            logger.warning(f"hang detection is off for this rank: {error}")
            return
        self._fd = fds[0]
        self.heartbeat.attach(self._fd)
        heed_watchdog(self._fd)
        self._sampler = _Sampler(socket.socket(fileno=fds[1]), self._probe)
        if self._probe is None:
            hold_aborts()

    def stop(self) -> None:
        """Stop being monitored."""
        if self._fd < 0:
            return
        release_aborts()
        if self._sampler is not None:
            self._sampler.close()
        ignore_watchdog(self._fd)
        self.heartbeat.detach()
        os.close(self._fd)
        self._fd = -1
        self._sampler = None


def _launcher_reports() -> bool:
    """Return True if the launcher will report a hang, so that the watchdog need not.

    It may not for workers that a framework manages: they may be on other hosts, or be restarted
    without the launcher.
    """
    training = nearest_training()
    is_managed = training is not None and training.attachment.is_managed
    return bool(environment("UNBROKEN_LAUNCH_FILE")) and not is_managed


def _report_stage(hang_timeout: float | None, is_inside: bool) -> None:
    stages.enter(Staged("loop" if is_inside else "finish", hang_timeout))


class _Sampler:
    """A thread that sleeps until the watchdog finds this rank late, and then samples the thread
    that has created it.
    """

    def __init__(self, connection: socket.socket, probe: Callable[[], bool] | None) -> None:
        connection.setblocking(True)
        connection.set_inheritable(False)
        self._connection = connection
        self._probe = probe
        self._training_thread = threading.get_ident()
        self._pid = os.getpid()
        self._thread = threading.Thread(target=self._serve, name="unbroken-sampler", daemon=True)
        self._thread.start()

    def close(self) -> None:
        if os.getpid() == self._pid:  # a forked child shares the connection
            with contextlib.suppress(OSError):
                self._connection.shutdown(socket.SHUT_RDWR)
            self._thread.join(DUMP_WAIT_S)
        self._connection.close()

    def _serve(self) -> None:
        try:
            while self._connection.recv(1):
                has_queued_work = self._probe is not None and self._probe()
                sample = take_sample(
                    self._training_thread,
                    has_accelerator=self._probe is not None,
                    has_queued_work=has_queued_work,
                )
                sample = rank_errors.with_error(sample, self._training_thread)
                self._connection.send(msgspec.msgpack.encode(sample), socket.MSG_NOSIGNAL)
        except OSError:  # the agent has gone, or the run is closed
            pass
        except Exception as error:  # noqa: BLE001  the watchdog still has the stack dumps
            logger.warning(
                f"a hang of this rank will be diagnosed from its stack alone: {describe(error)}"
            )
