"""A resume that repeats no step is compared with what the interrupted step had computed."""

import contextlib
import itertools

import pytest
import torch
from torch import nn

import unbroken
from tests.rigs.interrupted_job import FAILS_IN, Crash, crash, events, train
from tests.rigs.short_steps import count_as_short
from tests.rigs.tiny_run import end_agent
from unbroken.core.codec.losses import bits
from unbroken.core.journal.interrupted import PartialStep
from unbroken.training.rescue.first_results import FirstResults

pytestmark = pytest.mark.filterwarnings("ignore:step . was interrupted")

MAKE_GRADS = torch.autograd._make_grads


@pytest.mark.parametrize(
    ("fails", "accumulate"), [("backward", 1), ("backward", 3), ("forward", 3)]
)
def test_I34_a_rescued_resume_is_compared_with_the_interrupted_step(directory, fails, accumulate):
    train(directory, fails=fails, accumulate=accumulate)
    train(directory, accumulate=accumulate)
    facts = {"generation": 0, "equal": ["batch", "loss"], "close": []}
    assert events(directory, "compared") == [(FAILS_IN, facts)]
    assert not events(directory, "diverged")
    assert torch.autograd._make_grads is MAKE_GRADS


def with_lightning(directory, layer, rows):
    import lightning

    from unbroken.integrations.lightning import UnbrokenCallback

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = layer

        def training_step(self, batch, _):
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    off = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar"), False)
    trainer = lightning.Trainer(
        max_epochs=1, accelerator="cpu", callbacks=[UnbrokenCallback(directory)], **off
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(rows, 4, shuffle=True))


def with_trainer(directory, layer, rows):
    import transformers

    from unbroken.integrations.huggingface import UnbrokenCallback

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = layer

        def forward(self, labels):
            return {"loss": self.layer(labels).square().mean()}

    args = transformers.TrainingArguments(
        directory.with_name("out"),
        num_train_epochs=1,
        per_device_train_batch_size=4,
        save_strategy="no",
        use_cpu=True,
    )
    data, callbacks = [{"labels": row} for row in rows], [UnbrokenCallback(directory)]
    transformers.Trainer(Model(), args, train_dataset=data, callbacks=callbacks).train()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("driver", [with_lightning, with_trainer])
def test_I34_a_trainer_that_fails_in_its_backward_pass_is_compared(directory, driver):
    def start(fails_in):
        def arm(module, inputs, output):
            if next(passes) == fails_in:
                output.register_hook(crash)

        torch.manual_seed(0)
        layer, passes = nn.Sequential(nn.Linear(4, 4), nn.Dropout()), itertools.count(1)
        layer.register_forward_hook(arm)
        driver(directory, layer, torch.randn(24, 4))

    with pytest.raises(Crash):
        start(FAILS_IN)
    start(0)
    facts = {"generation": 0, "equal": ["batch", "loss"], "close": []}
    assert events(directory, "compared") == [(FAILS_IN, facts)]


def test_I34_lost_state_is_found_without_a_repeated_step(directory):
    train(directory, fails="backward")
    train(directory, scale=1.5, if_changed="lost")
    ((step, facts),) = events(directory, "diverged")
    assert (step, facts["evidence"]) == (FAILS_IN, "differed")
    assert not events(directory, "compared")


@pytest.mark.parametrize("has_new_agent", [False, True])
def test_the_first_attempt_outlives_restarts_that_train_nothing(directory, has_new_agent):
    train(directory, fails="backward")
    train(directory, fails="start")
    train(directory, fails="backward", scale=1.5)
    if has_new_agent:
        end_agent(directory)
    train(directory)
    ((_, facts),) = events(directory, "compared")
    assert (facts["generation"], facts["equal"]) == (0, ["batch", "loss"])


def test_finished_steps_outlive_restarts_that_train_nothing(directory):
    train(directory, fails="backward", rescue=False)
    train(directory, fails="start", rescue=False)
    train(directory, rescue=False)
    facts = {"generation": 0, "equal": ["batch", "loss"], "close": []}
    assert events(directory, "compared") == [(1, facts)]


def test_a_batch_that_may_have_caused_the_error_is_no_evidence(directory):
    train(directory, fails="forward")
    assert not events(directory, "interrupted")


def test_a_job_without_a_failure_journals_neither(directory):
    train(directory)
    train(directory)
    assert not events(directory, "interrupted") + events(directory, "compared")


def test_short_steps_have_no_hook(directory, monkeypatch):
    count_as_short(monkeypatch)
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    run, is_hooked = unbroken.follow(directory, model=model, optimizer=optimizer), []
    for _ in run.steps(9):
        is_hooked.append(torch.autograd._make_grads is not MAKE_GRADS)
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    assert is_hooked[0] and not any(is_hooked[-3:])


@contextlib.contextmanager
def watching(first_attempt=None, *, may_round=False):
    results = FirstResults(torch.device("cpu"), first_attempt, may_round=may_round)
    results.watch(is_on=True)
    try:
        results.computing(7, "a")
        yield results
    finally:
        results.watch(is_on=False)


def backward(value, dtype=torch.float32):
    torch.tensor(value, dtype=dtype, requires_grad=True).backward()


@pytest.mark.parametrize(
    ("batch", "losses", "may_round", "expected"),
    [
        ("a", [2.0], False, (("batch", "loss"), (), "")),
        ("a", [5.0, 2.0], False, (("batch", "loss"), (), "")),  # after a warm-up
        ("a", [], False, (("batch",), (), "")),
        ("a", [2.0001], False, ((), (), "loss")),
        ("a", [2.0001], True, (("batch",), ("loss",), "")),
        ("a", [2.1], True, ((), (), "loss")),
        ("b", [2.0], True, ((), (), "batch")),
    ],
)
def test_rounding_is_told_from_lost_state(batch, losses, may_round, expected):
    with watching(PartialStep(rank=0, batch=batch, loss=bits(2.0)), may_round=may_round) as results:
        for loss in losses:
            backward(loss)
        found = results.finish(7)
    assert (found.equal, found.close, found.differing) == expected


def test_a_16_bit_loss_may_be_rounded_the_other_way():
    with watching(PartialStep(rank=0, loss=bits(2.0)), may_round=True) as results:
        backward(2.015625, torch.bfloat16)
        assert results.finish(7).close == ("loss",)


@pytest.mark.parametrize("value", [0.0, float("nan"), float("inf")])
def test_a_loss_that_says_nothing_about_the_weights_is_left_out(value):
    with watching() as results:
        backward(value)
        assert results.recall(0) == (7, PartialStep(rank=0, batch="a"))


def test_transforms_and_passes_from_other_tensors_are_left_alone():
    with watching() as results:
        torch.func.vmap(torch.func.grad(torch.sin))(torch.ones(3))
        torch.ones(3, requires_grad=True).backward(torch.ones(3))
        backward(2.0)
        assert results.recall(0)[1].loss == bits(2.0)
