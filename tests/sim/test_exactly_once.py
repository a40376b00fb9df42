"""Exactly-once (I8) under the async and shadow policies, over all interleavings of 3 workers, 4
units, 2 steps and 2 deaths.

The decisions are the real ones of `core.order.deal`. The network is a set that only grows, so every
message can arrive late, twice or never. A collective may complete on any subset of its ranks. A
rank that is declared lost may keep running.
"""

from collections import Counter
from typing import NamedTuple

import pytest

from unbroken.core.order import deal as decisions
from unbroken.core.order.deal import NO_STATE, Report, View

WORKERS, UNITS, STEPS, DEATHS = 3, 4, 2, 2
REPORT = -1


class Worker(NamedTuple):
    rank: int
    view: View
    history: tuple | None  # the applied updates; None in a replacement
    # In a step: its (unit, weight) pairs; None while it waits for a group.
    share: tuple | None = None
    report: Report | None = None
    mirrored: tuple = ()


class World(NamedTuple):
    workers: tuple
    zombies: frozenset
    notices: tuple
    messages: frozenset  # (token, step or REPORT, group rank, the sender's history, payload)


class Checker:
    def __init__(self, shadows, replay):
        self.shadows, self.replay = shadows, replay
        self.seen = Counter()

    def run(self):
        workers = [self.begin_step(Worker(rank, View(0), ())) for rank in range(WORKERS)]
        start = World(tuple(workers), frozenset(), (), frozenset(map(self.message, workers)))
        visited, stack = {start}, [start]
        while stack:
            world = stack.pop()
            moves = [
                self.put(world, rank, new)
                for rank, worker in enumerate(world.workers)
                for new in self.moves(world, worker)
            ]
            self.check(world, is_stuck=not moves)
            for following in (*moves, *self.zombie_moves(world), *self.deaths(world)):
                if following not in visited:
                    visited.add(following)
                    stack.append(following)
        return len(visited)

    def check(self, world, is_stuck):
        histories = sorted(
            (worker.history for worker in world.workers if worker.history is not None), key=len
        )
        assert all(histories[-1][: len(history)] == history for history in histories), (
            f"the survivors have diverged: {world}"
        )
        assert not is_stuck or [len(history) for history in histories] == [STEPS] * WORKERS, (
            f"deadlock: {world}"
        )

    def moves(self, world, worker):
        """Yield what a worker can become.

        It may leave its group for any notice, or to admit the replacements.
        """
        yield from self.progress(world, worker)
        if worker.history is None:
            return
        views = {worker.view.after(*notice) for notice in world.notices} | {
            View(worker.view.attempt)
        }
        for view in views - {worker.view}:
            if worker.share is None:
                yield worker._replace(view=view)
                continue
            assigned = tuple(unit for unit, weight in worker.share if weight)
            for finished in {(), assigned or worker.mirrored}:
                yield Worker(
                    worker.rank,
                    view,
                    worker.history,
                    report=Report(len(worker.history), assigned, finished),
                )

    def progress(self, world, worker):
        token, stage, *_ = self.message(worker)
        size = len(decisions.survivors(WORKERS, worker.view.lost))
        arrived = {
            message[2]: message[3:] for message in world.messages if message[:2] == (token, stage)
        }
        if stage == STEPS or not arrived.keys() >= set(range(size)):
            return
        histories, payloads = zip(*(arrived[rank] for rank in range(size)), strict=True)
        if stage == REPORT:
            yield self.settle(worker, histories, payloads)
            return
        update = tuple(sorted(pair for share in payloads for pair in share))
        assert [unit for unit, _ in update] == list(range(UNITS)), f"not each unit once: {update}"
        assert set(histories) == {worker.history}, "a gradient was computed with other weights"
        assert all(weight for _, weight in update) or not self.replay, "replay has dropped a unit"
        self.seen["dropped"] += not all(weight for _, weight in update)
        yield self.begin_step(worker._replace(history=(*worker.history, update)))

    def settle(self, worker, histories, reports):
        rank, donors = self.group_rank(worker), decisions.donors(reports)
        history = histories[donors.get(rank, rank)]
        assert len(history) == max(report.step for report in reports), "a completed step was lost"
        deal = decisions.recovery_deal(reports, UNITS, replay=self.replay)
        if rank in deal.kept:
            assert reports[rank].step == len(history), "a gradient of an older step was kept"
            assert set(reports[rank].finished) <= set(deal.units[rank]) - set(deal.dropped), (
                "a kept sum has another rank's unit in it"
            )
        self.seen.update(
            kept=rank in deal.kept,
            behind=rank in donors and worker.history is not None,
            joined=worker.history is None,
        )
        return Worker(
            worker.rank,
            worker.view,
            history,
            tuple((unit, unit not in deal.dropped) for unit in deal.units[rank]),
        )

    def begin_step(self, worker):
        rank, size = self.group_rank(worker), len(decisions.survivors(WORKERS, worker.view.lost))
        deal = decisions.shadow_deal(len(worker.history) + 1, UNITS, size, WORKERS - self.shadows)
        return worker._replace(
            share=tuple((unit, True) for unit in deal.units[rank]),
            mirrored=tuple(deal.mirrored.get(rank, ())),
        )

    def group_rank(self, worker):
        return decisions.survivors(WORKERS, worker.view.lost).index(worker.rank)

    def message(self, worker):
        stage, payload = (
            (REPORT, worker.report) if worker.share is None else (len(worker.history), worker.share)
        )
        return str(worker.view), stage, self.group_rank(worker), worker.history, payload

    def put(self, world, rank, worker):
        workers = (*world.workers[:rank], worker, *world.workers[rank + 1 :])
        return self.forget(
            world._replace(workers=workers, messages=world.messages | {self.message(worker)})
        )

    def zombie_moves(self, world):
        for zombie in world.zombies:
            for new in self.progress(world, zombie):
                yield self.forget(
                    world._replace(
                        zombies=world.zombies - {zombie} | {new},
                        messages=world.messages | {self.message(new)},
                    )
                )

    def deaths(self, world):
        """The launcher declares a worker lost, and restarts it together with the replacements that
        have not joined.
        """
        for victim in world.workers if len(world.notices) < DEATHS else ():
            attempt = len(world.notices) + 1
            lost = tuple(
                worker.rank
                for worker in world.workers
                if worker is victim or worker.history is None
            )
            following = world._replace(
                zombies=world.zombies | {victim}, notices=(*world.notices, (attempt, lost))
            )
            for rank in lost:
                following = self.put(
                    following, rank, Worker(rank, View(attempt), None, report=Report(NO_STATE))
                )
            yield following

    def forget(self, world):
        """Drop the messages that nobody can still read, and the zombies that no worker can still
        hear.
        """
        oldest = min(map(self.position, world.workers))
        zombies = frozenset(
            zombie for zombie in world.zombies if self.position(zombie)[:2] >= oldest[:2]
        )
        views = {
            View(attempt, frozenset(lost))
            for attempt, some in ((0, ()), *world.notices)
            for lost in (some, ())
        }
        first = {}
        for view in views:
            readers = [
                worker
                for worker in world.workers
                if worker.rank not in view.lost and not (view.lost and worker.history is None)
            ]
            ahead = min(
                map(self.position, readers + [zombie for zombie in zombies if zombie.view == view])
            )
            first[str(view)] = min(
                first.get(str(view), STEPS),
                ahead[2] if ahead[:2] == order(view) else -1 if ahead[:2] < order(view) else STEPS,
            )
        messages = frozenset(
            message for message in world.messages if first[message[0]] <= message[1] < STEPS
        )
        return world._replace(messages=messages, zombies=zombies)

    def position(self, worker):
        return *order(worker.view), self.message(worker)[1]


def order(view):
    """Workers pass through views in this order."""
    return view.attempt, not view.lost


@pytest.mark.slow
@pytest.mark.parametrize(("shadows", "replay"), [(0, True), (1, True), (0, False), (1, False)])
def test_each_unit_enters_each_update_once(shadows, replay):
    checker = Checker(shadows, replay)
    print(checker.run(), "states")
    assert all(checker.seen[case] for case in ("kept", "behind", "joined"))
    assert bool(checker.seen["dropped"]) != replay


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(("shadows", "replay"), [(0, True), (1, False)])
def test_each_unit_enters_each_update_once_after_one_death(monkeypatch, shadows, replay):
    monkeypatch.setitem(globals(), "DEATHS", 1)
    checker = Checker(shadows, replay)
    checker.run()
    assert all(checker.seen[case] for case in ("kept", "behind", "joined"))


def test_without_the_fencing_token_late_gradients_are_applied(monkeypatch):
    monkeypatch.setattr(View, "__str__", lambda view: "")
    with pytest.raises(AssertionError, match=r"not each unit once|other weights"):
        Checker(0, True).run()
