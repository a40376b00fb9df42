"""Trace what each loop driver does in a step: its collectives, messages and journal records.

The session has a virtual clock on which a step takes 1 s. Each step begins only when the
agent is idle, so that timing decides nothing. As a script: `traced_drivers.py FOLDER`.
"""

import contextlib
import itertools
import os
import signal
import sys
import threading
import time
from collections import defaultdict
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist

import unbroken
from tests.rigs.waiting import wait_until
from unbroken.agent.client import AgentClient
from unbroken.core.ports import COST_CLOCK, SystemClock
from unbroken.core.protocol.messages import Journal, Ready, Status
from unbroken.integrations.adapter import Adapter, TrainingSetup
from unbroken.training.collectives.exchange import Exchange

STEPS, STOP, CRASH = 16, 10, 14
OPTIONS = {"lose_at_most": "7s", "snapshot_every": "3 steps", "rescue": True, "seed": 0}
ROWS = torch.arange((STEPS + 1) * 8.0).sin().view(-1, 2)


class Crash(Exception):
    pass


class Trace(contextlib.ExitStack):
    def __init__(self):
        super().__init__()
        self.lines = []
        self._events = defaultdict(list)
        self._now_s = float(int(time.monotonic()))
        self._faults = {STOP} if dist.is_initialized() else {STOP, CRASH}
        clock = SystemClock()
        clock.monotonic = lambda: self._now_s
        self.enter_context(mock.patch.object(COST_CLOCK, "monotonic", clock.monotonic))
        for driver in ("own_loops.own_loop", "run_loop.run"):
            self.enter_context(mock.patch(f"unbroken.training.{driver}.SystemClock", lambda: clock))
        self._watch(AgentClient, "send", self._sent)
        for name in ("share", "gather", "add_up", "broadcast", "all_reduce"):
            self._watch(Exchange, name, lambda *_, name=name: self._collective(name))

    def begin_step(self, session):
        link, snapshots = session.context.connections.link, session.checkpointer.snapshots
        snapshots.settle()
        wait_until(
            lambda: session.context.connections.agent_phase() == "idle", "the agent is idle", 10
        )
        wait_until(lambda: link.poll() or snapshots.has_spare_slot(), "a slot is free", 10)
        step = self._step = session.counters.step + 1
        self.mark(f"step {step}")
        self._now_s += 1
        if step in self._faults:
            self._faults.remove(step)
            if step == CRASH:
                raise Crash
            if session.exchange.rank == session.exchange.world_size - 1:
                signal.raise_signal(signal.SIGTERM)
        return step

    def wait_for_commit(self, folder):
        """The restore of a rescued step has more collectives until that step is durable."""
        step = self._step - 1
        wait_until(
            lambda: any(saved.step >= step for saved in unbroken.open(folder).steps()),
            "a commit",
            10,
        )

    def mark(self, title):
        for kind, events in sorted(self._events.items()):
            counted = [(name, len(list(same))) for name, same in itertools.groupby(events)]
            words = [name if count == 1 else f"{name}*{count}" for name, count in counted]
            self.lines.append(f"  {kind}: {' '.join(words)}")
        self._events.clear()
        self.lines.append(title)

    def _watch(self, owner, name, note):
        original = getattr(owner, name)

        def watched(this, *args, **kwargs):
            note(*args)
            return original(this, *args, **kwargs)

        self.enter_context(mock.patch.object(owner, name, watched))

    def _collective(self, name):
        if _is_training_thread():
            self._events["collectives"].append(name)

    def _sent(self, message, *_):
        if isinstance(message, Journal):
            records = (f"{getattr(one, 'name', 'step')}@{one.step}" for one in message.records)
            self._events["journal"] += records
        elif isinstance(message, Ready):
            kinds = [one for one in ("memory_only", "early", "milestone") if getattr(message, one)]
            self._events["agent"].append(",".join([f"Ready@{message.step}", *kinds]))
        elif _is_training_thread() and not isinstance(message, Status):  # that one is a poll
            self._events["agent"].append(type(message).__name__)


def _is_training_thread():
    return threading.current_thread() is threading.main_thread()


def _log_and_save(run, step):
    run.log(seen=step)
    if step in (2, 8):
        run.save(milestone=step == 2, wait=step == 8)


def _update(model, optimizer, step):
    optimizer.zero_grad()
    loss = model(ROWS[step]).square().mean()
    loss.backward()
    optimizer.step()
    return loss


def under_run(folder, model, optimizer, trace):
    data = unbroken.Batches(torch.utils.data.TensorDataset(ROWS), global_batch=4)
    options = OPTIONS | {"total_steps": STEPS}
    run = unbroken.Run(folder, model=model, optimizer=optimizer, data=data, **options)
    with contextlib.closing(run):
        for batch in run:
            step = trace.begin_step(run._session)
            for micro in batch:
                micro.backward(model(micro.x).square().mean())
            run.step()
            _log_and_save(run, step)


def under_follow(folder, model, optimizer, trace):
    run = unbroken.follow(folder, model=model, optimizer=optimizer, variables="-trace", **OPTIONS)
    with contextlib.closing(run):
        for _ in run.steps(STEPS):
            step = trace.begin_step(run._loop.session)
            run.step(_update(model, optimizer, step))
            _log_and_save(run, step)


def under_adapter(folder, model, optimizer, trace):
    """The trainers and `--loops` send these events."""
    adapter = Adapter(None, folder, **OPTIONS)
    setup = TrainingSetup(model=model, optimizer=optimizer, settings={}, batches_per_step=3)
    adapter.describe = lambda: setup
    adapter.open()
    with contextlib.closing(adapter):
        adapter.start_epoch()
        while adapter.own_loop.completed < STEPS:
            adapter.before_fetch()
            step = trace.begin_step(adapter.own_loop.session)
            adapter.begin_batch(ROWS[step])
            adapter.end_batch(_update(model, optimizer, step))
            adapter.end_step()
            adapter.log({"seen": step})
            if step in (2, 8):
                adapter.before_evaluation()
                adapter.save(milestone=step == 2)
        adapter.boundary(last=True)


DRIVERS = {"run": under_run, "follow": under_follow, "adapter": under_adapter}


def trace_of(driver, folder):
    """Train through a stop request and, on a single rank, an error."""
    with Trace() as trace:
        for _ in range(3):
            trace.mark("start")
            torch.manual_seed(0)
            model = torch.nn.Linear(2, 2)
            with contextlib.suppress(Crash, SystemExit):
                DRIVERS[driver](folder, model, torch.optim.AdamW(model.parameters()), trace)
                break
            trace.wait_for_commit(folder)
        trace.mark("end")
    return "\n".join(trace.lines) + "\n"


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for name in DRIVERS:
        text = trace_of(name, Path(sys.argv[1], name))
        Path(sys.argv[1], f"{name}-rank-{os.environ['RANK']}.txt").write_text(text)
    dist.destroy_process_group()
