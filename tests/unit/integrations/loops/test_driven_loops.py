"""Loops that an engine or a generator drives, and optimizers that step in the backward pass."""

import textwrap

import pytest

from tests.rigs.scripts_in_process import Script
from unbroken.integrations.loops import generator_loops, sites

LOADER = "loader, result = DataLoader(Noisy(10), 2, shuffle=True), []\n"

IN_BACKWARD = """
del optimizer, update
def prepare(model):
{prepare}
def one_pass():
    for batch in loader:
        loss = model(batch).square().mean()
        loss.backward()
        tick()
prepare(model)
for epoch in range(3):
    one_pass()
"""

CLOSURE = """
    for parameter in model.parameters():
        own = torch.optim.AdamW([parameter], lr=0.01)
        def hook(_, own=own, schedule=torch.optim.lr_scheduler.StepLR(own, 4)):
            own.step()
            own.zero_grad()
            schedule.step()
        parameter.register_post_accumulate_grad_hook(hook)
"""

OF_TORCH = """
    from torch.distributed.optim import _apply_optimizer_in_backward
    _apply_optimizer_in_backward(torch.optim.AdamW, model.parameters(), {"lr": 0.01})
"""

ENGINE = """
class Engine:
    Output = collections.namedtuple("Output", "loss")
    def __init__(self, process):
        self.process, self.outputs, self.handlers = process, [], []
    def run(self, data, epochs):
        for _ in range(epochs):
            self.run_once(data)
            for handler in self.handlers:
                handler()
    def run_once(self, data):
        for batch in data:
            self.outputs.append(self.Output(self.process(batch).item()))
validation = torch.randn(2, 4, 8)
trainer, evaluator = Engine({step}), Engine(lambda batch: model(batch).sum().detach())
trainer.handlers.append(lambda: evaluator.run(validation, 1))
evaluator.run(validation, 1)
trainer.run(loader, 3)
result = [output.loss for output in trainer.outputs + evaluator.outputs]
"""

EACH_STEP = """
def steps(epochs):
    total = 0
    for epoch in range(epochs):
        yield "epoch"
        for batch in loader:
            total += update(batch).item()
            yield total
"""

EVENTS = """
class Engine:
    def __init__(self, process):
        self.process, self.total = process, 0.0
    def events(self, data, epochs):
        for _ in range(epochs):
            yield "epoch"
            yield from self.one_pass(data)
    def one_pass(self, data):
        for batch in data:
            self.total += self.process(batch).item()
            yield self.total
engine = Engine(update)
"""

RENEWS_ITS_ITERATOR = """
def events(process, data):
    batches = iter(data)
    for _ in range(15):
        try:
            batch = next(batches)
        except StopIteration:
            batches = iter(data)
            batch = next(batches)
        yield process(batch)
"""

PROGRAMS = {
    "a generator is run to its end": EACH_STEP + "list(steps(3))",
    "an engine's generator is run to its end": EVENTS
    + "collections.deque(engine.events(loader, 3), maxlen=0)\nresult = engine.total",
    "an engine's generator is handed on": EVENTS
    + "def all_events():\n    yield from engine.events(loader, 3)\nlist(all_events())",
    "an engine's generator is read by a loop": EVENTS
    + "for number, total in enumerate(engine.events(loader, 3)):\n"
    + "    result.append([number, total])",
    "an engine is built where its generator is read": EVENTS
    + "for total in Engine(update).events(loader, 3):\n    result.append(total)",
    "an engine's generator evaluates": EVENTS
    + textwrap.dedent("""
        evaluator = Engine(lambda batch: model(batch).sum())
        def step(batch):
            list(evaluator.events(torch.ones(2, 4, 8), 1))
            return update(batch)
        list(evaluator.events(torch.ones(2, 4, 8), 1))
        list(Engine(step).events(loader, 3))
        result = evaluator.total
    """),
    "a generator that is run renews its iterator": RENEWS_ITS_ITERATOR
    + "list(events(update, loader))",
    "a generator that is read renews its iterator": RENEWS_ITS_ITERATOR
    + "for loss in events(update, loader):\n    result.append(loss.item())",
    "a generator only prepares the data": RENEWS_ITS_ITERATOR
    + "for batch in events(lambda batch: batch * 2, loader):\n    update(batch)",
    "optimizers in closures of hooks": IN_BACKWARD.format(prepare=CLOSURE),
    "torch's optimizers in backward": IN_BACKWARD.format(prepare=OF_TORCH),
    "an engine with a function": ENGINE.format(step="update"),
    "an engine with a lambda": ENGINE.format(step="lambda batch: update(batch).detach()"),
    "a generator's steps are counted": EACH_STEP
    + "for number, total in enumerate(steps(3), 1):\n    result.append([number, total])",
    "a generator is left early": EACH_STEP
    + "for total in steps(9):\n    result.append(total)\n    if len(result) == 18:\n        break",
    "a generator is inside a progress bar": EACH_STEP
    + "from tqdm import tqdm\n"
    + "for number, total in enumerate(tqdm(steps(3))):\n    result.append([number, total])",
    "each epoch has a generator": EACH_STEP
    + "for epoch in range(3):\n    for total in steps(1):\n        result.append(total)",
    "a generator hands on another's items": EACH_STEP
    + textwrap.dedent("""
        def stages():
            for _ in range(3):
                yield from steps(1)
        for total in stages():
            result.append(total)
    """),
    "a generator yields epochs": """
def train_epoch():
    for batch in loader:
        loss = update(batch)
    return loss.item()
def epochs():
    for _ in range(3):
        yield train_epoch()
for loss in epochs():
    result.append(loss)
""",
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_I13_a_restart_continues_at_its_step_to_the_plain_bits(tmp_path, capfd, name):
    script = Script(tmp_path, LOADER + PROGRAMS[name])
    expected = script.plain()
    assert script.attached(fail_after=8, every=1) is None
    assert script.attached(fail_after=4, every=1) is None
    assert script.attached(every=1) == expected
    assert script.num_updates == 5
    assert not script.findings()
    assert "WARNING" not in capfd.readouterr().err
    assert script.attached() == expected and script.num_updates == 0


READERS_WITH_STATE = {
    "keeps the items": "result = list(engine.events(loader, 3))",
    "adds them up": "result.append(sum(engine.one_pass([*loader, *loader])))",
    "passes them on": "result.extend(list(engine.events(loader, 3)))",
    "calls a function": "list(map(result.append, engine.events(loader, 3)))",
    "stops early": "list(itertools.islice(engine.events(loader, 3), 12))",
    "is a comprehension": "[result.append(one) for one in engine.events(loader, 3)]",
    "shares its line": "list(engine.events([], 1)); result = list(engine.events(loader, 3))",
    "hands them to a list": "def all_events():\n    yield from engine.events(loader, 3)\n"
    "result = list(all_events())",
    "asks for each": "events = engine.events(loader, 3)\n"
    "while (total := next(events, None)) is not None:\n    result.append(total)",
}


@pytest.mark.parametrize("name", READERS_WITH_STATE)
def test_a_generator_whose_reader_has_unsaved_state_runs_as_it_does_plainly(tmp_path, name):
    script = Script(tmp_path, LOADER + EVENTS + READERS_WITH_STATE[name])
    expected = script.plain()
    assert script.attached(fail_after=8, every=1) is None
    assert script.attached(every=1) == expected
    assert not script.run.exists()


def test_a_generator_leaves_the_run_folder_to_the_loop_that_has_it(tmp_path, monkeypatch):
    """Release 0.6.0 has given the first folder to the second loop."""
    second = "list(engine.events(loader, 1))\nfor batch in loader:\n    update(batch)"
    script = Script(tmp_path, LOADER + EVENTS + second)
    expected = script.plain()
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(generator_loops, "is_only_run", lambda _: False)
        assert script.attached(fail_after=9, every=1) is None
    assert script.attached(every=1) == expected and script.num_updates == 5 + 2


INTERRUPTED = """
class Engine:
    def __init__(self, process):
        self.process, self.events, self.step = process, None, 0
    def run(self):
        self.events = self.events or self.steps()
        return next(self.events, None)
    def steps(self):
        while self.step < 15:
            self.process(torch.randn(4, 8))
            self.step += 1
            if self.step == {step}:
                yield "interrupted"
engine = Engine(update)
engine.run()
model.apply(lambda layer: [one.data.mul_(0.5) for one in layer.parameters()])
engine.run()
"""


@pytest.mark.parametrize(("step", "fail_after"), [(5, 8), (15, None)])
def test_no_snapshot_follows_an_engines_interruption(
    tmp_path, monkeypatch, capfd, step, fail_after
):
    """Ignite's `interrupt()` returns to the script, whose position no snapshot holds."""
    monkeypatch.setattr(sites, "_ENGINE_FOLDERS", (tmp_path.name,))
    script = Script(tmp_path, INTERRUPTED.format(step=step))
    expected = script.plain()
    script.attached(fail_after, every=1)
    said = capfd.readouterr().err
    assert script.attached(every=1) == expected
    assert script.num_updates == 16 - step and "has been interrupted" in said
