"""Pass a request to move the job off this node (a *drain*) to the leader.

Requests are files in the shared folder (`health/drains.py`), from `unbroken drain`, the reviewer or
a preemption notice. Every launcher polls for its own, and keeps a file there that says whether it
has ranks or is a spare. Those files are the *roster*.

Node 0 also journals each request and its outcome, and asks for a snapshot. This runs in a daemon
thread that nothing waits for (I17).
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Callable
from pathlib import Path
from shlex import quote
from typing import NamedTuple

from msgspec.structs import replace

from unbroken.agent.client import ask_agent
from unbroken.cluster.health.preemption import NoticeReader
from unbroken.cluster.health.schedulers import SCHEDULERS
from unbroken.core.errors import describe
from unbroken.core.journal.events import HEALTH
from unbroken.core.log import logger, warn_once
from unbroken.core.ports import Clock, unix_time
from unbroken.core.protocol.messages import Note
from unbroken.health import drains
from unbroken.health.alerts.outbox import notify
from unbroken.health.drains import Drain, Launcher
from unbroken.health.files import node_directory, read_json, read_new_json, write_json
from unbroken.health.options import HealthOptions, Placement
from unbroken.health.records import MAX_MESSAGE_CHARS
from unbroken.health.verdicts import FILE_NAME, NodeVerdict

POLL_S = 2.0
POLLS_PER_S = 1000
"""The most polls per second by all launchers together. Each takes a few file operations. A
preemption notice is still read every `POLL_S`.
"""

GLANCES = 4
"""How often in each `health_interval_s` a launcher looks for a new request."""

JOURNALLED_FILE = "health/drains.json"
"""The last action that was journalled for each request.

It is a file because node 0 itself may be replaced.
"""


class Standing(NamedTuple):
    """What the leader learns about a node. These are fields of `NodeState`."""

    drain: str
    risk: int
    prepare_s: float | None
    notice_s: float | None


class Drainer:
    """Passes a request to drain this node to the leader, as before maintenance or a preemption.

    Call `tick` every few seconds, or `run` in a thread.

    Args:
        options: The health settings.
        publish: Passes a change on to the leader.
        clock: Dates the requests.
    """

    def __init__(
        self, options: HealthOptions, publish: Callable[[Standing], None], clock: Clock
    ) -> None:
        self._options = options
        self._publish = publish
        self._clock = clock
        self._notices = NoticeReader(options.preemption_url) if options.preemption_url else None
        self._notice = ""
        self._preempted_s = math.inf
        self._published = self._standing(None, 0)
        self._entry: tuple[Path, Launcher] | None = None
        self._renewed_s = self._polled_s = -math.inf
        self._glanced_s = -math.inf
        self._quiet: tuple[Placement, Path, object] | None = None
        """The placement, folder and requests of the last tick, or None if it left work to do."""

    def run(
        self, placement: Callable[[], Placement | None], closing: threading.Event, delay_s: float
    ) -> None:
        """Tick until `closing` is set, then leave the roster."""
        self._publish(self._published)
        while not closing.wait(delay_s):
            delay_s = min(POLL_S, self._options.interval_s)
            try:
                if (found := placement()) is not None and self._is_due(found):
                    self.tick(found)
            except Exception as error:  # noqa: BLE001 - the next round may succeed
                self._warn_once("Drain requests cannot be handled", error)
        self._withdraw()

    def _is_due(self, placement: Placement) -> bool:
        """Return True if a full `tick` is needed: once per interval, and when the placement, the
        preemption notice or the requests have changed. A *glance* reads only the requests.
        """
        if self._quiet is None or self._quiet[0] != placement:
            return True
        _, base, requests = self._quiet
        now_s, interval_s = self._clock.monotonic(), min(self._options.interval_s, drains.RENEW_S)
        if now_s - self._polled_s >= interval_s:
            return True
        known = self._notice
        self._read_notice()
        if self._notice != known:
            self._polled_s = -math.inf
            return True
        if now_s - self._glanced_s < max(interval_s / GLANCES, placement.num_nodes / POLLS_PER_S):
            return False
        self._glanced_s = now_s
        return _requests(base, placement) != requests

    def tick(self, placement: Placement) -> None:
        """Act on the requests. Raises OSError if the shared directory cannot be written."""
        known = self._notice
        self._read_notice()
        # A very large job reads the folder less often, unless the preemption notice has changed.
        gap_s = placement.num_nodes / POLLS_PER_S
        if (
            gap_s > POLL_S
            and self._notice == known
            and self._clock.monotonic() - self._polled_s < gap_s
        ):
            return
        self._polled_s = self._glanced_s = self._clock.monotonic()
        self._quiet = None
        base = placement.shared_directory(self._options)
        node = placement.node
        now_s = unix_time(self._clock)
        drain = stored = read_new_json(drains.drain_path(base, node), Drain) if base else None
        # A request from a preemption notice ends with that notice, or with its launcher.
        if (
            drain is not None
            and drain.launcher
            and (drain.launcher != placement.launcher or not self._notice)
        ):
            drain = None
        if drain is None and self._notice:
            drain = Drain(
                node, f"preemption notice: {self._notice}", "preemption", now_s, placement.launcher
            )
        verdict = read_json(
            node_directory(placement.verdicts_directory(self._options), node) / FILE_NAME,
            NodeVerdict,
        )
        state = verdict.at(now_s).state if verdict else "healthy"
        risk = verdict.risk_level(now_s) if verdict else 0
        try:
            if base is None:
                return
            if drain is None and stored is not None:
                drains.drain_path(base, node).unlink(missing_ok=True)
            elif drain is not None and drain != stored:
                drains.write(base, drain)
            self._enrol(
                base,
                Launcher(
                    node,
                    None if placement.is_spare else placement.index,
                    placement.min_nodes,
                    state,
                ),
                now_s,
            )
            if placement.index != 0:
                self._quiet = placement, base, drain
                return
            # Journal before the leader is told, because this node may be the one that leaves.
            requests = drains.read_drains(base)
            if self._journal(base, placement, now_s, requests):
                self._quiet = placement, base, requests
        finally:  # a full disk must not keep the job on a node that is about to be preempted
            if (current := self._standing(drain, risk)) != self._published:
                self._publish(current)
                self._published = current

    def _standing(self, drain: Drain | None, risk: int) -> Standing:
        left_s = self._preempted_s - unix_time(self._clock)
        return Standing(
            drain.reason if drain else "",
            risk,
            self._options.prepare_s or None,
            max(0, left_s) if self._notice else None,
        )

    def _read_notice(self) -> None:
        try:
            notice = self._notices.read() if self._notices else None
        except OSError as error:
            self._warn_once("health_preemption_url cannot be read", error)
            return
        text = notice.text[:MAX_MESSAGE_CHARS] if notice else ""
        if notice is not None and text != self._notice:
            self._preempted_s = (notice.at_s or unix_time(self._clock)) + notice.lead_s
        self._notice = text

    def _enrol(self, base: Path, entry: Launcher, now_s: float) -> None:
        """Write this launcher's entry in the roster, if it has changed or must be renewed."""
        if self._entry is not None and self._entry[0] != base:
            self._withdraw()
        if (base, entry) != self._entry or abs(now_s - self._renewed_s) >= drains.RENEW_S:
            if not _has_inner_launcher(base, entry, now_s):
                drains.write(base, replace(entry, time_s=now_s))
            self._entry = (base, entry)
            self._renewed_s = now_s

    def _withdraw(self) -> None:
        if self._entry is not None:
            with contextlib.suppress(OSError):
                drains.launcher_path(self._entry[0], self._entry[1].node).unlink()

    def _journal(
        self, base: Path, placement: Placement, now_s: float, requests: dict[str, Drain]
    ) -> bool:
        """Journal each drain when it is requested, completed or undone. Only node 0 calls this.

        Returns False while a drain is under way.
        """
        done = read_json(base / JOURNALLED_FILE, dict[str, str]) or {}
        for node in sorted(requests.keys() | done.keys()):
            entry = read_json(drains.launcher_path(base, node), Launcher)
            if (drain := requests.get(node)) is None:
                action, text = "undrain", f"{node} is no longer drained."
            elif entry is None:
                continue
            elif done.get(node) is None or (done[node] == "drained" and entry.index is not None):
                action = "drain"
                text = _announcement(drain, entry, drains.read_roster(base, now_s), requests)
            elif done[node] == "drain" and entry.index is None:
                undo = (
                    ""
                    if drain.launcher
                    else f" After its repair, run: unbroken drain {quote(str(base))} {node} --undo"
                )
                action = "drained"
                text = f"{node} is drained, and training continues without it.{undo}"
            else:
                continue
            facts = {
                "action": action,
                "text": text,
                "nodes": [node],
                "snapshot": action == "drain" and placement.run is not None,
            }
            facts |= (
                {"cause": drain.cause, "reason": drain.reason, "scheduler": drain.scheduler}
                if drain
                else {}
            )
            if (
                placement.folder
                and ask_agent(placement.run, [Note(name=HEALTH.name, at={}, facts=facts)]) is None
            ):
                return False  # the workers are starting
            done = {
                name: last for name, last in (done | {node: action}).items() if last != "undrain"
            }
            logger.warning("health: %s", text)
            write_json(base / JOURNALLED_FILE, done)
            notify(
                self._options.destination,
                facts | {"time": self._clock.utc(), "run": placement.folder or None},
            )
        return "drain" not in done.values()

    def _warn_once(self, what: str, error: Exception) -> None:
        warn_once(self, f"{what}, which does not affect the job: {describe(error)}", about=what)


def _requests(base: Path, placement: Placement) -> object:
    """Return the requests that concern this node. Node 0 journals all of them."""
    if placement.index == 0:
        return drains.read_drains(base)
    return read_new_json(drains.drain_path(base, placement.node), Drain)


def _announcement(
    drain: Drain, entry: Launcher, roster: list[Launcher], requests: dict[str, Drain]
) -> str:
    text = f"Draining {drain.node}: {drain.reason}."
    if drain.scheduler and drain.cause == "user":
        text += f" It is {SCHEDULERS.get(drain.scheduler, drain.scheduler)}."
    if entry.index is not None and (obstacle := drains.obstacle(entry, roster, requests)):
        text += f" It keeps its ranks for now. {obstacle}"
    return text


def _has_inner_launcher(base: Path, own: Launcher, now_s: float) -> bool:
    """Return True if a launcher that takes spares has enrolled this node.

    The launcher around a shell script sees one node of a fixed size. The torchrun in the script
    knows the job, so its entry must stay.
    """
    if own.min_nodes is not None:
        return False
    other = read_json(drains.launcher_path(base, own.node), Launcher)
    if other is None or other.min_nodes is None:
        return False
    return now_s - other.time_s < drains.EXPIRY_S
