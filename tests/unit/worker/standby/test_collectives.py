"""What hot standbys learn of each other's files when they meet."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace
from unittest import mock

import torch.distributed as dist

from tests.rigs.standing_by import standing_by
from unbroken.worker.standby.collectives import CollectiveGate


class Standby:
    """One rank's gate and record. It has made `paths` before its first collective."""

    def __init__(self, store, rank, paths=()):
        self.paths = list(paths)
        self.shown = set()
        self.show = self.shown.update
        variables = {"RANK": str(rank), "GROUP_RANK": str(rank // 8)}
        with ExitStack() as hooks, mock.patch.dict("os.environ", variables):
            parking = SimpleNamespace(after_set_up=hooks, is_promoted=threading.Event())
            self.gate = CollectiveGate(parking, lambda: self)
        self.gate._store = store

    def before_collective(self):
        paths, self.paths = self.paths, []
        return paths


def meet(group, *members):
    with ThreadPoolExecutor(len(members)) as pool:
        list(pool.map(lambda member: member.gate._meet(group, len(members)), members))


def test_a_file_is_shown_beyond_the_group_of_its_writers_next_collective():
    store = dist.HashStore()
    writer, middle, last = Standby(store, 0, ["/index"]), Standby(store, 8), Standby(store, 80)
    meet("pipeline", writer, middle)
    meet("data", middle, last)
    assert middle.shown == last.shown == {"/index"}


def test_a_high_ranks_file_is_shown_on_its_own_node_only():
    store = dist.HashStore()
    writer, near, far = Standby(store, 80, ["/local"]), Standby(store, 81), Standby(store, 88)
    meet("world", writer, near, far)
    assert (near.shown, far.shown) == ({"/local"}, set())


def test_a_standby_counts_as_waiting_only_until_its_peers_arrive(links, monkeypatch):
    monkeypatch.setattr("unbroken.worker.standby.collectives.REPORT_AFTER_S", 0)
    monkeypatch.setattr("unbroken.worker.standby.parking.setproctitle", lambda title: None)
    store = dist.HashStore()
    gate, were_parked = Standby(store, 0).gate, []

    def pause(_):
        were_parked.append(bool(links.parked))
        store.add("meeting", len(were_parked) - 1)

    with standing_by() as gate._parking:
        gate._parking.is_promoted.wait = pause
        gate._wait_for_peers("meeting", 2)
    assert were_parked == [False, True] and not links.parked


def test_a_process_group_is_created_only_after_all_its_standbys_have_arrived(monkeypatch):
    """Its constructor would time out while a peer waits at an earlier line."""
    events = []
    c10d = dist.distributed_c10d
    monkeypatch.setattr(c10d, "_new_process_group_helper", lambda *_: events.append("created"))
    with standing_by() as standby:
        gate = CollectiveGate(standby, lambda: None)
        gate._wait_for_peers = lambda key, size: events.append(f"{size} have arrived")
        c10d._new_process_group_helper(3, 0, [0, 1, 2])
    assert events == ["3 have arrived", "created"]
