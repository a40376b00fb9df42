"""Several jobs with copies, side by side in this process.

Every job is a real `follow` with a real agent. Two things are simulated: each agent has a pid of
its own, which a kill ends, and a bucket that is cut off fails every call.
"""

import contextlib
import functools
import itertools
import threading

import torch
from msgspec.structs import replace

import unbroken
from tests.rigs import threaded_agents
from tests.rigs.waiting import wait_until
from unbroken.agent import folder as agent_folder
from unbroken.agent import replication
from unbroken.core.errors import Fenced, Transient
from unbroken.store.logs import lease
from unbroken.store.tiers.choose import identity_of, name_of, named
from unbroken.store.tiers.disk import DiskTier
from unbroken.store.tiers.retry import RetryTier

RATES = (0.01, 0.02)
"""Each is one training."""

OPTIONS = {"archive": "exact", "keep": 1, "copy_keep": 1, "milestone_every": 1, "log_to": None}
TIER_CALLS = ("create", "append", "read", "size", "list", "folders", "delete")
WEIGHT = "/model/parameters/weight"
FIRST_PID = 1 << 23
"""Above those of real processes."""


def new_model(rate):
    model = torch.nn.Linear(4, 2048, bias=True)
    model.weight = torch.nn.Parameter(torch.ones(1, 4))
    model.bias = torch.nn.Parameter(torch.arange(1 << 16).float(), requires_grad=False)  # shared
    return model, torch.optim.SGD([model.weight], lr=rate)


def update(model, optimizer):
    """A backward pass would count for each job of this process that has a step in progress."""
    loss = model.weight.detach().square().sum()
    model.weight.grad = 2 * model.weight.detach()
    optimizer.step()
    optimizer.zero_grad()
    return loss


@functools.cache
def plain_weight(rate, step):
    model, optimizer = new_model(rate)
    for _ in range(step):
        update(model, optimizer)
    return model.weight.tolist()


class Job:
    """A training that goes on only when it is told to."""

    def __init__(self, folder, rate, url, **options):
        self.url = url
        self.model, self.optimizer = new_model(rate)
        self.run = unbroken.follow(
            folder, model=self.model, optimizer=self.optimizer, copy_to=url, **OPTIONS | options
        )
        self.agent = threaded_agents.coordinator_of(folder)
        self._steps = self.run.steps(1000)
        self.step = next(self._steps)

    def train(self):
        self.run.step(update(self.model, self.optimizer))
        self.step = next(self._steps)  # the boundary

    def stop(self):
        """End the loop as `break` does, in the step that has begun."""
        self._steps.close()
        self.run.close()

    def settle(self, is_cut_off=False):
        """Wait until the agent has done what it can."""
        wait_until(lambda: self._is_settled(is_cut_off), "the agent rests", every_s=0.001)

    def _is_settled(self, is_cut_off):
        agent, copier = self.agent, self.agent._copier
        if agent._registry.phase != "idle" or agent._outcomes or agent._folder.remover.is_busy:
            return False
        if not any(one.step == self.step for one in agent._folder.repository.visible()):
            return False
        if not copier._thread.is_alive() or copier._is_refused:
            return True
        if copier._error:
            return is_cut_off
        # The copier is woken only after the commit.
        has_copied = copier.facts()["last_step"] == self.step or not agent._folder.may_copy
        return has_copied and copier._is_settled

    @property
    def is_refused(self):
        return self.agent._copier._is_refused


class SimulatedHosts:
    """Lasts as long as `patch`.

    Attributes:
        live_pids: Those of the agents that have not been killed.
        cut_off: The URLs that do not answer.
    """

    def __init__(self, patch):
        self.live_pids = set()
        self.cut_off = set()
        self._is_checking = False
        self._simulate(patch)

    @contextlib.contextmanager
    def checking(self):
        """The test itself reaches a bucket that is cut off."""
        before, self._is_checking = self._is_checking, True
        try:
            yield
        finally:
            self._is_checking = before

    def _simulate(self, patch):
        pids, own_writer = itertools.count(FIRST_PID), agent_folder.own_writer
        is_alive, release = lease.is_alive, lease.BucketLease.release

        def new_writer(clock):
            self.live_pids.add(pid := next(pids))
            return replace(own_writer(clock), pid=pid)

        def is_live(pid):
            return pid in self.live_pids if pid >= FIRST_PID else is_alive(pid)

        def is_renewed(*_):
            raise Fenced("it is renewed")

        def release_if_alive(held):
            release(held) if is_live(held._writer.pid) else held._released.set()

        patch.setattr(agent_folder, "own_writer", new_writer)
        patch.setattr(lease, "is_alive", is_live)
        patch.setattr(lease, "_has_expired", is_renewed)
        patch.setattr(lease.BucketLease, "release", release_if_alive)
        patch.setattr(replication, "FIRST_PAUSE_S", 0.02)
        patch.setattr(replication, "MAX_PAUSE_S", 0.02)
        patch.setattr(replication, "print", lambda *_, **__: None, raising=False)
        for kind, name in itertools.product((DiskTier, RetryTier), TIER_CALLS):
            patch.setattr(kind, name, self._failing_while_cut_off(getattr(kind, name)))

    def _failing_while_cut_off(self, call):
        def failing(tier, *args, **kwargs):
            is_test = self._is_checking and threading.current_thread().name != "copies"
            places = {identity_of(named(url)) for url in self.cut_off}
            if places and not is_test and identity_of(name_of(tier)) in places:
                raise Transient("the bucket does not answer")
            return call(tier, *args, **kwargs)

        return failing
