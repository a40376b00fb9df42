"""Recognise a loop that optimises something on the side, and must not get a run.

    if rank == 0:
        fit_linear_probe(features)      # opening a run would wait for the other ranks for ever

    for image in test_set:
        attack(model, image)            # each image would get a run folder

Such a loop runs as in the plain command, and a restart repeats it.
"""

from __future__ import annotations

from collections import Counter

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from unbroken.core.ports import SystemClock
from unbroken.integrations.loops.indirect_loops import inner_sites
from unbroken.integrations.loops.lockstep import reduces_each_step
from unbroken.integrations.loops.sites import SOURCES, Site, reached_by
from unbroken.integrations.loops.trained_objects import TrainedObjects
from unbroken.worker.attach.unprotected import skip_training
from unbroken.worker.attach.wrapping import process_rank
from unbroken.worker.standby.parking import wait_for_promotion

SHORT_STEPS = 100
MAX_SHORT_RUNS = 10
"""A loop gets no further run after so many in a row with fewer than `SHORT_STEPS` steps.

Steps are counted, and not seconds, so that all ranks and all starts agree.
"""

ARRIVAL_S = 20.0
"""How long a rank waits for the others at a loop that shows no sign of needing them."""

_POLL_S = 0.02
_REDUCTIONS = ("all_reduce", "all_gather", "reduce_scatter")


class SideLoops:
    """What this process has learnt of its outermost training loops."""

    def __init__(self) -> None:
        self._known: set[Site] = set()  # the loops that only some ranks run
        self._num_short_runs: Counter[Site] = Counter()
        self._num_entries: Counter[str] = Counter()

    def is_too_frequent(self, site: Site) -> bool:
        """Return True if the loop has had `MAX_SHORT_RUNS` short runs in a row."""
        return self._num_short_runs[site] >= MAX_SHORT_RUNS

    def note_run(self, site: Site, num_steps: int) -> None:
        """Call when a loop's run has ended."""
        is_short = num_steps < SHORT_STEPS
        self._num_short_runs[site] = self._num_short_runs[site] + 1 if is_short else 0
        if self.is_too_frequent(site):
            self._num_short_runs.update(dict.fromkeys(inner_sites(site, {}), MAX_SHORT_RUNS))
            skip_training(f"further runs of the short loop at {site.place}", process_rank())

    def lacks_ranks(self, site: Site, trained: TrainedObjects) -> bool:
        """Return True, on each rank that has entered this loop, if another rank does not."""
        if not dist.is_initialized() or dist.get_world_size() == 1:
            return False
        if reduces_each_step(trained) or _may_reduce(site):
            return False
        if site not in self._known and not self._all_arrive(site):
            self._known.update([site, *inner_sites(site, {})])
            skip_training(f"the loop at {site.place}, which only some ranks run", rank=0)
        return site in self._known

    def _all_arrive(self, site: Site) -> bool:
        """Return True if all ranks enter this loop within `ARRIVAL_S`.

        The last rank to arrive, or the first whose wait ends, writes the answer into the process
        group's store. Only the first write counts, so all ranks get the same answer.
        """
        wait_for_promotion("before the training begins")
        self._num_entries[site.key] += 1
        key = f"unbroken/entered/{site.key}/{self._num_entries[site.key]}"
        store, clock = c10d._get_default_store(), SystemClock()
        is_last = store.add(f"{key}/count", 1) == dist.get_world_size()
        end_s = clock.monotonic() + ARRIVAL_S
        while not is_last and not store.check([key]) and clock.monotonic() < end_s:
            clock.sleep(_POLL_S)
        return store.compare_set(key, "", "all" if is_last else "some") == b"all"


def _may_reduce(site: Site) -> bool:
    """Return True if the loop may call a collective that combines the ranks' tensors."""
    names = (name for one in reached_by(site.summary, SOURCES.values()) for name in one.names)
    return any(name.lstrip(".").startswith(_REDUCTIONS) for name in names)


SIDE_LOOPS = SideLoops()
