"""Repeat the times and the random names after which a set-up has named its outputs.

A script that writes to `runs/{time.strftime(...)}` would otherwise get a new folder at each
restart. The clock itself keeps running, because timeouts and signed requests need it. `datetime`
formats through `time.strftime` too.
"""

from __future__ import annotations

import functools
import re
from collections import Counter

from unbroken.worker.record.callers import call_site, job_caller
from unbroken.worker.record.entries import Timestamp
from unbroken.worker.record.history import History
from unbroken.worker.record.storage import Storage

MAX_CALLS_PER_SITE = 16
"""A function that formats more times than this writes a log."""

MIN_CHARACTERS = 4
MIN_CUT_CHARACTERS = 8
"""A shorter part of a time could be in a name by chance."""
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
        self._texts: dict[str, str] = {}
        self._recorded: set[str] = set()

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
            self._texts[call] = text
        return text

    def created(self, path: str) -> None:
        """Record the times that are part of a new path.

        An edited time counts only if no whole one explains the name. Another call's time from the
        same minute, as in a signed request, would otherwise be repeated too.
        """
        calls = [
            call
            for call, text in self._texts.items()
            if (text[:UUID_CHARACTERS] if " uuid " in call else text) in path
        ] or [
            call
            for call, text in self._texts.items()
            if " uuid " not in call and _edits_of(text).search(path)
        ]
        for call in calls:
            if call not in self._recorded:
                self._recorded.add(call)
                self._storage.add(Timestamp(call, self._texts[call]))


@functools.cache
def _edits_of(text: str) -> re.Pattern[str]:
    """Match what a script makes of a time to name a file.

    It may cut off a quarter, as in `strftime("%Y%m%d%H%M")[:-1]`, change the case, and replace or
    drop separators.
    """
    length = max(len(text) - len(text) // 4, min(len(text), MIN_CUT_CHARACTERS))
    characters = [one if one.isalnum() else r"[\W_]?" for one in text]
    starts = range(len(text) - length + 1)
    return re.compile("|".join("".join(characters[at : at + length]) for at in starts), re.I)
