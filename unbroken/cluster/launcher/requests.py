"""Receive the requests of `unbroken stop`, `save` and `rollback` from the run folder.

A thread reads and answers them, so that neither training nor a restart waits for the storage (I17).
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections import deque
from collections.abc import Collection, Iterator

from msgspec.structs import replace

from unbroken.cluster.launcher.bulletin import STORAGE_ERRORS, quick_tier
from unbroken.store.logs.requests import Kind, Request, poll_interval_s, read_request, write_request
from unbroken.store.paths import REQUESTS
from unbroken.store.tiers.choose import is_object

FULL_READ_POLLS = 30
"""Reading a request takes 16 calls on a shared folder. While the job trains, a poll only lists the
requests, except for one in so many, because NFS may have cached that there are none.
"""


class RequestWatch:
    """The launcher calls `listen` and `take` on each turn of its loop, and `close` at its end."""

    def __init__(self, *, is_off: bool = False) -> None:
        self._is_off = is_off
        self._folders: Collection[str] = ()
        self._kinds: Collection[Kind] = ()
        self._taken: deque[Kind] = deque()
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="requests", daemon=True)

        # Only the thread assigns these.
        self._tier = functools.cache(quick_tier)
        self._versions: dict[str, int] = {}
        self._listings: dict[str, list[str]] = {}
        self._num_polls = 0
        self._taken_ids: deque[str] = deque(maxlen=16)

    def listen(self, folders: Collection[str], kinds: Collection[Kind]) -> None:
        """Watch these folders from now on, and take the requests of these kinds."""
        self._folders, self._kinds = folders, kinds
        if folders and self._thread.ident is None and not self._is_off:
            self._thread.start()

    def take(self) -> Iterator[Kind]:
        """Yield the requests that this launcher has promised to serve."""
        while self._taken:
            yield self._taken.popleft()

    def close(self) -> None:
        """Stop answering, which tells the sender that the launch has ended."""
        self._is_closed.set()

    def poll(self) -> None:
        """Answer what has been written since the last call. The thread calls this."""
        folders = self._folders
        self._versions = {name: one for name, one in self._versions.items() if name in folders}
        self._num_polls += 1
        for folder in filter(self._may_have_news, folders):
            with contextlib.suppress(*STORAGE_ERRORS):
                version, request = read_request(self._tier(folder))
                if self._versions.setdefault(folder, version) != version and request is not None:
                    self._versions[folder] = version
                    self._answer(folder, version, request)

    def _may_have_news(self, folder: str) -> bool:
        if is_object(folder):
            return True
        before, self._listings[folder] = self._listings.get(folder), []
        with contextlib.suppress(OSError):
            self._listings[folder] = sorted(os.listdir(os.path.join(folder, REQUESTS)))
        # During the set-up, a sender takes a launcher that does not answer at once for gone.
        is_training = folder in self._versions and not {"save", "restart"}.isdisjoint(self._kinds)
        is_due = not is_training or self._num_polls % FULL_READ_POLLS == 0
        return is_due or self._listings[folder] != before

    def _answer(self, folder: str, version: int, request: Request) -> None:
        if request.kind in self._kinds and request.id not in self._taken_ids:
            self._taken_ids.append(request.id)
            self._taken.append(request.kind)
        answer = replace(request, state="taken" if request.id in self._taken_ids else "heard")
        # The leader and node 0 may be two launchers, each of which serves some kinds.
        if request.state not in (answer.state, "taken"):
            write_request(self._tier(folder), version, answer)

    def _run(self) -> None:
        while not self._is_closed.is_set():
            self.poll()
            self._is_closed.wait(max(map(poll_interval_s, self._folders), default=1))
