"""Follow a loop through PyTorch's `Join`, in which the ranks have different numbers of batches.

A rank that runs out of data waits in `Join.__exit__`, where it mirrors DDP's collectives but none
of ours. From then on, the other ranks keep their step reports instead of exchanging them. All ranks
record those steps when the block ends. No snapshot is taken meanwhile, because the ranks are at
different steps.

`Join` accepts no hook from outside the objects that it is given, so its methods are wrapped.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from typing import Any, NamedTuple
from weakref import WeakSet

from torch.distributed.algorithms.join import Join

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch

_watchers: WeakSet[JoinWatcher] = WeakSet()


class Block(NamedTuple):
    """An enabled `Join`, and the file and line of its `with` statement."""

    join: Join
    path: str
    line: int


open_blocks: list[Block] = []
"""The blocks that this process is inside, if they have begun after `wrap_join`."""


class JoinWatcher:
    """Tells a loop where it is in a `Join` block.

    Args:
        leaving: Called when this rank has run out of data, before it waits for the others.
        left: Called on all ranks at the end of the block.

    Attributes:
        is_inside: This rank is inside a block.
    """

    def __init__(self, leaving: Callable[[], None], left: Callable[[], None]) -> None:
        self.is_inside = False
        self._leaving = leaving
        self._left = left
        self._deferred: list[Callable[[], None]] = []
        self._roll_call: Any = None
        """The last all-reduce with which `Join` has counted the ranks that still have data."""
        self._num_ranks = 0

    def start(self) -> None:
        """Watch the present block, if there is one, and those that begin from now on."""
        wrap_join()
        _watchers.add(self)
        if open_blocks:
            self._enter(open_blocks[-1].join)

    def stop(self) -> None:
        """Stop watching. Idempotent."""
        _watchers.discard(self)

    def has_lost_ranks(self) -> bool:
        """Return True if a rank had run out of data at the last forward pass.

        All ranks that took part in it get the same answer.
        """
        if not self.is_inside or self._roll_call is None:
            return False
        return int(self._roll_call.get_future().wait()[0]) < self._num_ranks

    def defer(self, action: Callable[[], None]) -> bool:
        """Postpone `action` until the end of the block. Outside a block, only return False."""
        if self.is_inside:
            self._deferred.append(action)
        return self.is_inside

    def _enter(self, join: Any) -> None:
        self._num_ranks = join._process_group.size()
        self.is_inside = True
        self._roll_call = None

    def _exit(self, *, has_met: bool) -> None:
        """Leave the block. `has_met` means that all ranks have reached its end together."""
        deferred = self._deferred
        self._deferred = []
        self.is_inside = False
        self._roll_call = None
        if has_met:
            self._left()
            for action in deferred:
                action()


@cache
def wrap_join() -> None:
    """Begin to notice the blocks. Idempotent."""
    kind: Any = Join
    in_block = ExitStack()
    enter = kind.__enter__
    leave = kind.__exit__
    notify = kind.notify_join_context

    def notify_and_keep(joinable: Any) -> Any:
        """Keep the all-reduce with which `Join` counts the ranks that still have data."""
        work = notify(joinable)
        for watcher in _watchers:
            watcher._roll_call = work or watcher._roll_call
        return work

    def enter_block(join: Any) -> Any:
        if join._enable:
            caller = sys._getframe(1)
            open_blocks.append(Block(join, caller.f_code.co_filename, caller.f_lineno))
            in_block.enter_context(
                Patch(
                    declared.JOINED_RANKS, kind, notify_join_context=staticmethod(notify_and_keep)
                )
            )
            for watcher in _watchers:
                watcher._enter(join)
        return enter(join)

    def leave_block(join: Any, error_type: Any, error: BaseException | None, traceback: Any) -> Any:
        watchers = [watcher for watcher in _watchers if watcher.is_inside and join._enable]
        try:
            if error is None:
                for watcher in watchers:
                    watcher._leaving()
            return leave(join, error_type, error, traceback)
        except BaseException as raised:
            error = raised
            raise
        finally:
            if open_blocks and open_blocks[-1].join is join:
                open_blocks.pop()
                in_block.close()
            # With throw_on_early_termination, all ranks leave with this error. After any other, the
            # peers may be anywhere.
            has_met = error is None or (
                isinstance(error, RuntimeError)
                and "exhausted" in str(error)
                and join._throw_on_early_termination
            )
            for watcher in watchers:
                watcher._exit(has_met=has_met)

    Patch(declared.UNEVEN_INPUTS, kind, __enter__=enter_block, __exit__=leave_block)
