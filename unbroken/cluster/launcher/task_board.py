"""Let the tasks of a Slurm step tell each other facts, before they have a secret in common.

Any host could write "the tasks are one job" into a store. So nothing is ever written to a task.
Each listens at a port of its own, and answers every connection with its posts, without reading a
byte. The first task fetches the posts of all others, and those fetch its summary.

Anyone can read the posts, so they hold no secret and no command.
"""

from __future__ import annotations

import contextlib
import functools
import socket
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import msgspec
from msgspec import Struct

from unbroken.cluster.slurm import Step
from unbroken.core.host.hosts import Timeouts, listen, listening_address
from unbroken.core.ports import Clock

POLL_S = 0.1
MAX_POLLS_PER_S = 2000
"""The limit for all tasks together."""

MAX_ANSWER_BYTES = 1 << 20
_INFORMED = "informed"


class Posts(Struct, frozen=True):
    """What the tasks have posted under one key.

    Attributes:
        tasks: A bit for each of those tasks, in hexadecimal.
        first: The task number and the value of the first two posts.
    """

    tasks: str = "0"
    first: tuple[tuple[int, str], ...] = ()

    def __len__(self) -> int:
        return int(self.tasks, 16).bit_count()

    def __contains__(self, task: int) -> bool:
        return bool(int(self.tasks, 16) >> task & 1)

    @property
    def value(self) -> str:
        """The first value, or ""."""
        return self.first[0][1] if self.first else ""


class TaskBoard:
    """One task's view of the posts about one `topic`, for `task_vote` or `attached_tasks`.

    Call `post`, then `refresh` or `wait_until`, and read `board[key]`. Call `close` at the end.

    Raises OSError on the first task if its port is taken. Any other task can then still read.
    """

    def __init__(self, step: Step, topic: str, timeouts: Timeouts, clock: Clock) -> None:
        self.num_tasks = sum(step.tasks)
        self._step = step
        self._name = f"{step.name} {topic}"
        self._timeouts = timeouts
        self._clock = clock
        self._nodes = [node for node, count in enumerate(step.tasks) for _ in range(count)]
        self._address = functools.cache(step.address)
        self._own: dict[str, Posts] = {}
        self._summary = self._own if step.is_first else {}
        self._listener: socket.socket | None = None
        try:
            address = listening_address(self._address(step.node))
            self._listener = listen(address, step.port(1 + step.task))
        except OSError:
            if step.is_first:
                raise
        else:
            threading.Thread(target=self._serve, args=(self._listener,), daemon=True).start()
        self._has_reached_first = False

    def __getitem__(self, key: str) -> Posts:
        return self._summary.get(key, Posts())

    def post(self, key: str, value: str = "") -> None:
        """Offer a value to the other tasks. Only a task's first value for a key counts."""
        self._add(key, self._step.task, value)

    def refresh(self) -> bool:
        """Fetch the news. Returns False if the first task does not answer.

        Raises ConnectionError if that task has answered before, and has left.
        """
        if self._step.is_first:
            others = [task for task in range(1, self.num_tasks) if task not in self[_INFORMED]]
            with ThreadPoolExecutor(64) as pool:
                for task, posted in zip(others, pool.map(self._fetch, others), strict=True):
                    for key, posts in (posted or {}).items():
                        self._add(key, task, posts.value)
            return True
        summary = self._fetch(0)
        if summary is None and self._has_reached_first:
            raise ConnectionError("the first task has left")
        self._has_reached_first |= bool(summary)
        self._summary = summary or self._summary
        return bool(summary)

    def wait_until(self, condition: Callable[[], object], deadline_s: float) -> bool:
        """Refresh until the condition holds. Returns False at the deadline."""
        while not (self.refresh() and condition()):
            if self._clock.monotonic() > deadline_s:
                return False
            self._clock.sleep(max(POLL_S, self.num_tasks / MAX_POLLS_PER_S))
        return True

    def propose(self, result: str) -> str:
        """Return the first result that any task has proposed, or this one if none can be heard."""
        self.post("result", result)
        if self._step.is_first or self._has_reached_first:
            with contextlib.suppress(ConnectionError):
                deadline_s = self._clock.monotonic() + self._timeouts.node_s
                if not self["result"]:
                    self.wait_until(lambda: self["result"], deadline_s)
        return self["result"].value or result

    def close(self, deadline_s: float) -> None:
        """Stop answering once no other task needs this one's posts, or at the deadline."""
        self.post(_INFORMED)
        with contextlib.suppress(ConnectionError, RuntimeError):  # or the interpreter is exiting
            if self._step.is_first:
                self.wait_until(lambda: len(self[_INFORMED]) == self.num_tasks, deadline_s)
            elif self._listener is not None and self.refresh():
                self.wait_until(lambda: self._step.task in self[_INFORMED], deadline_s)
        if self._listener is not None:
            with self._listener, contextlib.suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)  # ends the wait in `accept`

    def _add(self, key: str, task: int, value: str) -> None:
        if task not in (posts := self._own.get(key, Posts())):
            tasks = int(posts.tasks, 16) | 1 << task
            self._own[key] = Posts(f"{tasks:x}", (*posts.first, (task, value))[:2])

    def _serve(self, listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                with listener.accept()[0] as reader, contextlib.suppress(OSError):
                    answer = msgspec.json.encode((self._name, self._step.task, self._own.copy()))
                    reader.send(answer, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    def _fetch(self, task: int) -> dict[str, Posts] | None:
        """Return a task's posts. That is None if it does not listen, and {} if it is only slow."""
        try:
            address = self._address(self._nodes[task]), self._step.port(1 + task)
            with (
                socket.create_connection(address, self._timeouts.suspect_s) as connection,
                connection.makefile("rb") as answer,
            ):
                raw = answer.read(MAX_ANSWER_BYTES)
            name, sender, posts = msgspec.json.decode(raw, type=tuple[str, int, dict[str, Posts]])
        except ConnectionRefusedError:
            return None
        except (OSError, LookupError, msgspec.MsgspecError):
            return {}
        return posts if (name, sender) == (self._name, task) else None
