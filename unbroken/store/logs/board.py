"""Store the `Board`: what a job is waiting for, and which nodes or devices it has left out.

The launcher writes the board into the run folder, so that `unbroken status` can explain a job that
is not training. The folder need not hold a run yet, because an outage may come before the first
step.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from unbroken.core.errors import StoreError
from unbroken.core.ports import Tier
from unbroken.core.restarts.board import Board
from unbroken.store.logs.register import TierRegister
from unbroken.store.paths import BOARD

RENEW_S = 10.0
"""While a job waits, its board is written this often."""

EXPIRY_S = 6 * RENEW_S
MAX_EXCLUDED = 64
"""The stored board lists only this many exclusions, the newest ones."""


def write_board(tier: Tier, board: Board) -> None:
    """Replace the board, or remove it if it has nothing to say. Raises StoreError or OSError."""
    register = TierRegister(tier, BOARD)
    if board == Board(time_s=board.time_s):
        register.clear()
    else:
        register.swap(register.read().version, _encoded(board))


def withdraw_board(tier: Tier, board: Board) -> None:
    """Reduce the stored board to what stays true without its launcher, if it is still `board`.

    Raises StoreError or OSError.
    """
    if TierRegister(tier, BOARD).read().value == _encoded(board):
        write_board(tier, board.lasting)


def _encoded(board: Board) -> bytes:
    return msgspec.json.encode(replace(board, excluded=board.excluded[-MAX_EXCLUDED:]))


def read_board(tier: Tier, now_s: float) -> Board:
    """Return the board at the Unix time `now_s`.

    The board is only advisory, so an unreadable one counts as empty.
    """
    try:
        return current(
            msgspec.json.decode(TierRegister(tier, BOARD).read().value, type=Board), now_s
        )
    except (StoreError, OSError, ValueError, msgspec.DecodeError, RecursionError):
        return Board()


def current(board: Board, now_s: float) -> Board:
    """Return a stored board as it is now.

    If the board has not been renewed for EXPIRY_S, its launcher has gone and waits for nothing.
    """
    return board.lasting if now_s - board.time_s > EXPIRY_S else advanced(board, now_s)


def advanced(board: Board, now_s: float) -> Board:
    """Add the time since the board was made to its wait."""
    waiting = board.waiting and replace(
        board.waiting, lasted_s=board.waiting.lasted_s + max(0.0, now_s - board.time_s)
    )
    return replace(board, time_s=now_s, waiting=waiting)
