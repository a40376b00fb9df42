"""The function calls that unbroken adds to short steps. Unlike times, they do not drift."""

import sys
import weakref
from collections import Counter, OrderedDict
from itertools import count

import pytest
import torch

from tests.rigs import cost_clock
from tests.rigs.scripts_in_process import Script
from tests.rigs.short_steps import count_as_short, meet_every
from tests.rigs.trailed_job import train
from unbroken.agent.client import AgentClient
from unbroken.core.interpreter.meter import METER
from unbroken.core.interpreter.optional_part import PACKAGE
from unbroken.core.ports import COST_CLOCK
from unbroken.core.protocol.messages import Journal
from unbroken.data import fetch_watch
from unbroken.training.session.checkpointer import Checkpointer
from unbroken.training.snapshots.free_cores import FreeCores
from unbroken.training.timing import EvaluationTimer

pytestmark = pytest.mark.filterwarnings("ignore")

OPTIMIZERS = sys.modules["torch.optim.optimizer"]
MEETING_EVERY = 40
FIRST = 25
"""The first step that is counted. The spike detector has warmed up by then."""


class Calls:
    """Counts the Python and C calls of this thread, and our functions outside the meter."""

    def __init__(self):
        self.total = 0
        self.unmetered = Counter()

    def __call__(self, frame, event, _):
        code = frame.f_code
        # A reading of the tests' clock counts once, like the call into C that it stands for.
        caller = frame.f_back if event == "call" else frame
        if caller is not None and caller.f_code.co_filename == cost_clock.__file__:
            return
        self.total += event in ("call", "c_call")
        is_ours = event == "call" and code.co_filename.startswith(PACKAGE)
        if is_ours and METER.began_s is None:
            self.unmetered[code.co_filename.removeprefix(PACKAGE)] += 1


def layers(num):
    return torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(num)))


def lightning_job(folder, num_steps, num_layers, mark, is_protected):
    import lightning

    from unbroken.integrations.lightning import UnbrokenCallback

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = layers(num_layers)

        def training_step(self, batch, _):
            mark()
            return (self.layers(batch) - batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), fused=True)

    callbacks = [UnbrokenCallback(folder / "run")] if is_protected else []
    off = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar"), False)
    trainer = lightning.Trainer(
        max_steps=num_steps,
        accelerator="cpu",
        callbacks=callbacks,
        **off,
        enable_model_summary=False,
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(999, 8), 4, shuffle=True))


def trainer_job(folder, num_steps, num_layers, mark, is_protected):
    import transformers

    from unbroken.integrations.huggingface import UnbrokenCallback

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = layers(num_layers)

        def forward(self, labels):
            mark()
            return {"loss": (self.layers(labels) - labels).square().mean()}

    args = transformers.TrainingArguments(
        folder / "out", max_steps=num_steps, save_strategy="no", use_cpu=True, disable_tqdm=True
    )
    rows = [{"labels": row} for row in torch.randn(999, 8)]
    callbacks = [UnbrokenCallback(folder / "run")] if is_protected else []
    transformers.Trainer(Model(), args, train_dataset=rows, callbacks=callbacks).train()


def loop_job(folder, num_steps, num_layers, mark, is_protected):
    text = f"""
        model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range({num_layers})))
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        for batch in DataLoader(torch.randn({4 * num_steps}, 8), 4, shuffle=True):
            torch.mark()
            loss = (model(batch) - batch).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        """
    script = Script(folder, text)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch, "mark", mark, raising=False)  # where no snapshot looks for state
        script.attached(every=1000) if is_protected else script.plain()


JOBS = pytest.mark.parametrize("job", [loop_job, lightning_job, trainer_job])


def count_steps(job, folder, *, is_protected):
    calls, steps = Calls(), iter(range(1000))

    def mark():
        step = next(steps)
        if step in (FIRST, FIRST + MEETING_EVERY):
            sys.setprofile(calls if step == FIRST else None)

    torch.manual_seed(0)
    try:
        job(folder, FIRST + MEETING_EVERY + 1, 1, mark, is_protected)
    finally:
        sys.setprofile(None)
    return calls


@JOBS
def test_I30_short_steps_make_few_calls_and_the_meter_sees_them(
    job, directory, tmp_path, monkeypatch
):
    for when in ("pre", "post"):  # an earlier test's run may have been left open, as by a kill
        monkeypatch.setattr(OPTIMIZERS, f"_global_optimizer_{when}_hooks", OrderedDict())
    monkeypatch.setattr(fetch_watch, "_observers", weakref.WeakSet())
    meet_every(monkeypatch, MEETING_EVERY)
    ours = count_steps(job, tmp_path, is_protected=True)
    plain = count_steps(job, tmp_path, is_protected=False)
    assert (ours.total - plain.total) / MEETING_EVERY <= 300
    # Only the frames that lead to the meter, each entered once.
    assert ours.unmetered.total() / MEETING_EVERY <= 22, ours.unmetered


def test_pauses_between_short_steps_need_no_messages_of_their_own(directory, tmp_path, monkeypatch):
    meet_every(monkeypatch, MEETING_EVERY)
    monkeypatch.setattr(
        EvaluationTimer, "laps", lambda _, ends_s: [(number, 1.0) for number in range(len(ends_s))]
    )
    sent, send = [], AgentClient.send

    def counted(client, message, *args, **kwargs):
        sent.append(message)
        return send(client, message, *args, **kwargs)

    monkeypatch.setattr(AgentClient, "send", counted)
    loop_job(tmp_path, 2 * MEETING_EVERY, 1, lambda: None, True)
    assert 0 < sum(isinstance(message, Journal) for message in sent) < MEETING_EVERY


@JOBS
def test_a_snapshot_of_60_parameters_follows_its_plan(job, directory, tmp_path, monkeypatch):
    count_as_short(monkeypatch)
    monkeypatch.setenv("UNBROKEN_SNAPSHOT_EVERY", "1 steps")
    counts, copy_now = [], Checkpointer._copy_now

    def counted(*args):
        calls = Calls()
        sys.setprofile(calls)
        try:
            copy_now(*args)
        finally:
            sys.setprofile(None)
        counts.append(calls.total)

    monkeypatch.setattr(Checkpointer, "_copy_now", counted)
    job(tmp_path, 20, 30, lambda: None, True)
    assert min(counts) <= 4000


@pytest.mark.parametrize("has_free_core", [True, False])
def test_the_write_of_a_checkpoint_counts_only_without_a_free_core(
    directory, monkeypatch, has_free_core
):
    monkeypatch.setattr(FreeCores, "exist", lambda _: has_free_core)
    monkeypatch.setattr(COST_CLOCK, "process_time", count(step=1e6).__next__)
    before_s = METER.snapshots_s
    train(directory, after=lambda job, step: job.run.save(wait=True) if step == 2 else None)
    assert (METER.snapshots_s - before_s < 1000) == has_free_core
