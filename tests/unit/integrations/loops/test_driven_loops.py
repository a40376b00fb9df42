"""Loops that an engine or a generator drives, and optimizers that step in the backward pass."""

import textwrap

import pytest

from tests.rigs.scripts_in_process import Script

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

PROGRAMS = {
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
