"""Repeat the times and the random names after which a set-up has named its outputs.

A script that writes to `runs/{time.strftime(...)}` would otherwise get a new folder at each
restart. The clock itself keeps running, because timeouts and signed requests need it. `datetime`
formats through `time.strftime` too.
"""

from __future__ import annotations

from collections import Counter

from unbroken.worker.record.callers import call_site, job_caller
from unbroken.worker.record.entries import Timestamp
from unbroken.worker.record.history import History
from unbroken.worker.record.storage import Storage

MAX_CALLS_PER_SITE = 16
"""A function that formats more times than this writes a log."""

MIN_CHARACTERS = 4
UUID_CHARACTERS = 6
"""Scripts often take only the start of a UUID."""


class Timestamps:
    """The results of `time.strftime` and of `uuid`'s functions in one process's set-up."""

    def __init__(self, storage: Storage, history: History) -> None:
        self._storage = storage
        entries = [
            entry
            for rank in (None, storage.rank)
            for entry in history.entries(Timestamp, rank=rank)
        ]
        self._first = {entry.call: entry.text for entry in entries}
        self._num_calls: Counter[str] = Counter()
        self._unused: dict[str, str] = {}

    def formatted(self, pattern: str, text: str) -> str:
        """Return the text that the same call had at the first start, or else `text`."""
        caller = job_caller()
        if caller is None:
            return text
        # `datetime` has filled in the microseconds.
        site = f"{call_site(caller)} {''.join(filter(str.isalpha, pattern))}"
        self._num_calls[site] += 1
        call = f"{site} {self._num_calls[site]}"
        text = self._first.get(call, text)
        if self._num_calls[site] <= MAX_CALLS_PER_SITE and len(text) >= MIN_CHARACTERS:
            self._unused[call] = text
        return text

    def created(self, path: str) -> None:
        """Record the times that are part of a new path."""
        for call, text in list(self._unused.items()):
            if (text[:UUID_CHARACTERS] if " uuid " in call else text) in path:
                del self._unused[call]
                self._storage.add(Timestamp(call, text))
