"""Store the job's `Board` in the run folder, and send alerts about it to the webhook.

The board says, for example, that the job waits for storage or has evicted a node. A thread delivers
it, because the storage may be what the job waits for.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from unbroken.core.errors import UnbrokenError
from unbroken.core.ports import Clock, Tier, unix_time
from unbroken.core.restarts.board import Board
from unbroken.health.job.alerts import Alert
from unbroken.store.logs.board import RENEW_S, advanced, withdraw_board, write_board
from unbroken.store.tiers.choose import tier_at

CLOSE_S = 2.0
STORAGE_TIMEOUT_S = 10.0
STORAGE_ERRORS = (UnbrokenError, OSError, ValueError, ImportError)
"""What the run's storage may raise. The launcher's threads try again at their next turn."""


class Bulletin:
    """Writes the job's state to the run folder and the webhook, from a thread.

    Call `post` on one launcher of the job.

    Args:
        location: Returns the run's folder or bucket, or "" while there is none.
        notify: Delivers an alert to `health_notify`, if that is set.
    """

    def __init__(
        self,
        location: Callable[[], str],
        notify: Callable[[dict[str, Any]], None] | None,
        clock: Clock,
    ) -> None:
        self._location = location
        self._notify = notify
        self._clock = clock
        self._board: Board | None = None
        self._announced = Board()
        self._written: tuple[str, Board] | None = None
        self._run_location = ""
        self._is_closed = False
        self._news = threading.Event()
        self._thread = threading.Thread(target=self._run, name="bulletin", daemon=True)

    def post(self, board: Board | None, run: str = "") -> None:
        """Show this board from now on. None leaves it to another launcher.

        `run` is the job's run, for a launcher whose own workers have not opened it.
        """
        self._run_location = run
        if board != self._board:
            self._board = board
            self._news.set()
        if board is not None and self._thread.ident is None:
            self._thread.start()

    def close(self, stopped_by: str = "") -> None:
        """Store a last board that shows no wait.

        The stop signal's name and the excluded devices and nodes stay on it until the next launch.
        """
        if self._board is not None:
            now_s = unix_time(self._clock)
            self._board = replace(self._board.lasting, time_s=now_s, stopped_by=stopped_by)
        self._is_closed = True
        self._news.set()
        if self._thread.ident is not None:
            self._thread.join(CLOSE_S)

    def deliver(self) -> None:
        """Send the alerts that are due, and store the board. The thread calls this."""
        board, location = self._board, self._location() or self._run_location
        if board is not None:
            self._alert(board, self._announced, location)
            self._announced = board
        # The next turn tries again.
        with contextlib.suppress(*STORAGE_ERRORS):
            if board is None:
                self._withdraw()
            elif location:
                self._store(location, board)

    def _store(self, location: str, board: Board) -> None:
        if board != board.lasting:  # a board with temporary facts expires unless it is renewed
            board = advanced(board, unix_time(self._clock))
        if (location, board) != self._written:
            write_board(quick_tier(location), board)
            self._written = location, board

    def _withdraw(self) -> None:
        """Remove the wait that this launcher has stored, because another one posts from now on.

        That launcher may never have seen the wait, as after a freeze.
        """
        if self._written is not None:
            location, board = self._written
            withdraw_board(quick_tier(location), board)
            self._written = None

    def _run(self) -> None:
        is_last = False
        while not is_last:
            self._news.wait(RENEW_S)
            self._news.clear()
            is_last = self._is_closed
            self.deliver()

    def _alert(self, board: Board, before: Board, location: str) -> None:
        if self._notify is None:
            return
        new = [move for move in board.excluded if move not in before.excluded]
        alerts = [
            Alert(f"{move.outcome}: {move.reason}", "failing", [move.part.node], snapshot=False)
            for move in new
        ]
        alerts += [
            Alert(part.notice, "suspect", [], snapshot=False)
            for part in board.step_downs
            if part not in before.step_downs
        ]
        if _has_lasted(board) and not _has_lasted(before):
            alerts.append(Alert(f"The job is {board.waiting}", "suspect", [], snapshot=False))
        facts = {
            "waiting": board.waiting,
            "excluded": new,
            "time": self._clock.utc(),
            "run": location or None,
        }
        for alert in alerts:
            self._notify(msgspec.to_builtins(alert) | facts)


def quick_tier(location: str) -> Tier:
    """Open a folder or bucket without retries, so that an outage does not hold up a launcher."""
    return tier_at(location, retry_s=0, timeout_s=STORAGE_TIMEOUT_S)


def _has_lasted(board: Board) -> bool:
    """Most outages are over by the first retry, and need no alert."""
    return board.waiting is not None and board.waiting.lasted_s > 0
