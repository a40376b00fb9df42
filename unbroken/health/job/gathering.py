"""Bring the nodes' health reports to node 0, so that no node reads more than a few hundred files.

Nodes form groups of 64. The first node of a group *relays*: it joins the group's reports into one
file. Node 0 reads these files, and the reports of its own group.

That happens once per sampling interval. A node whose findings have changed also writes a random
token to its group's *news* file, so that the reports are read at once.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Collection
from pathlib import Path

from msgspec.structs import replace

from unbroken.health.files import read_json, write_json
from unbroken.health.job.reports import NodeReport, read_reports

GROUP_NODES = 64


class Gatherer:
    """Announces, relays or collects reports for the monitor of the node `index`.

    Reports that were written before `since_s`, on the file server's clock, are ignored. The methods
    that write raise OSError if that fails.
    """

    def __init__(self, directory: Path, index: int, num_nodes: int) -> None:
        self._directory = directory
        self._index = index
        self._num_nodes = num_nodes
        self._first = index - index % GROUP_NODES
        self._news: str | None = None

    @property
    def is_relayed(self) -> bool:
        """True if this node's report reaches node 0 in its group's file."""
        return self._first > 0

    @property
    def relays(self) -> bool:
        """True if this node writes its group's file."""
        return self.is_relayed and self._index == self._first

    def announce(self) -> None:
        """Have this node's report read before the next interval."""
        write_json(self._news_path(self._first), secrets.token_hex(8))

    def take_news(self) -> bool:
        """Return True if a report was announced since the last call.

        Call on node 0 and on the nodes that relay, before reading.
        """
        known = self._news
        self._news = read_json(self._news_path(self._first), str)
        return known != self._news

    def relay(self, since_s: float, *, is_due: bool) -> None:
        """Write the group's file if that is due or there is news, and pass the news on."""
        has_news = self.take_news()
        if has_news or is_due:
            reports = read_reports(self._directory, self._group(self._first), since_s)
            write_json(
                self._group_path(self._first), [replace(report, contact=None) for report in reports]
            )
        if has_news:
            write_json(self._news_path(0), secrets.token_hex(8))

    def withdraw(self) -> None:
        """Remove the group's file, if this node writes it."""
        if self.relays:
            with contextlib.suppress(OSError):
                self._group_path(self._first).unlink()

    def others(self, since_s: float, newest_of: Collection[int] = ()) -> list[NodeReport]:
        """Return the reports of the other nodes.

        Call on node 0. The reports of the node indexes in `newest_of` are read from their own
        files, since a group's file may be behind.
        """
        reports = read_reports(self._directory, self._group(0)[1:], since_s)
        for first in range(GROUP_NODES, self._num_nodes, GROUP_NODES):
            group = self._group(first)
            relayed = read_json(self._group_path(first), list[NodeReport], since_s)
            if relayed is None:  # a silent first node must not silence its group
                reports += read_reports(self._directory, group, since_s)
                continue
            reports += [
                report
                for report in relayed
                if report.index in group and report.index not in newest_of
            ]
            reports += read_reports(
                self._directory, [index for index in newest_of if index in group], since_s
            )
        return sorted(reports, key=lambda report: report.index)

    def _group(self, first: int) -> range:
        return range(first, min(first + GROUP_NODES, self._num_nodes))

    def _group_path(self, first: int) -> Path:
        return self._directory / f"group-{first}.json"

    def _news_path(self, first: int) -> Path:
        return self._directory / (f"news-{first}.json" if first else "news.json")
