"""State that a script keeps in an unusual place is restored."""

import pytest

from tests.rigs.scripts_in_process import Script

# The value is read only after the loop, so that no repeated step can show its loss.
LOOP = """
for step, batch in enumerate(loader):
    {write}
    update(batch)
result = repr({read})
"""
LOADER = "loader = DataLoader(torch.randn(48, 8), 4)\n"

# The set-up, a write, and a read.
KINDS = {
    "a subclass of Random": (
        "class Dice(random.Random):\n    num_thrown = 0\ndice = Dice(0)",
        "dice.random(); dice.num_thrown += 1",
        "(dice.random(), dice.num_thrown)",
    ),
    "a bit generator": ("bits = np.random.PCG64(0)", "bits.random_raw()", "bits.random_raw()"),
    "a bit generator in the model": (
        "model.bits = np.random.Philox(0)",
        "np.random.Generator(model.bits).random()",
        "model.bits.random_raw()",
    ),
    "a gradient without an optimizer": (
        "scale = torch.ones(2, requires_grad=True)",
        "(scale * step).sum().backward()",
        "scale.grad",
    ),
    "a gradient of a module that is updated by hand": (
        "probe = torch.nn.Linear(8, 1)",
        "probe(batch).sum().backward(); probe.weight.data -= probe.weight.grad / 100",
        "probe.weight.tolist()",
    ),
    "an attribute of a tensor": (
        "table = torch.ones(2); table.num_uses = 0",
        "table.num_uses += 1",
        "table.num_uses",
    ),
    "a new attribute of a tensor": (
        "table = torch.ones(2)",
        "table.seen = [*getattr(table, 'seen', ()), step]",
        "table.seen",
    ),
    "an iterator that can be indexed": (
        "cells = np.arange(100).flat",
        "next(cells) + cells[3]",
        "next(cells)",
    ),
    "an iterator that is a context manager": (
        "cells = np.nditer(np.arange(100))\ndef close():\n    with cells: return next(cells)",
        "next(cells)",
        "close()",
    ),
    "an iterator that is asked for its length": (
        "cells = (n for n in range(100))",
        "next(cells); hasattr(cells, '__len__') and len(cells)",
        "(next(cells), hasattr(cells, '__getitem__'), len(list(cells)))",
    ),
    "an attribute of a loader": ("loader.num_uses = 0", "loader.num_uses += 1", "loader.num_uses"),
    "an attribute of a loader's subclass": (
        "class Levels(DataLoader): pass\nloader = Levels(loader.dataset, 4); loader.level = 0",
        "loader.level += 1",
        "loader.level",
    ),
    "a new attribute of a loader": (
        "",
        "loader.seen = getattr(loader, 'seen', 0) + 1",
        "loader.seen",
    ),
}


@pytest.mark.parametrize("kind", KINDS)
def test_it_is_restored(tmp_path, kind):
    setup, write, read = KINDS[kind]
    script = Script(tmp_path, LOADER + setup + LOOP.format(write=write, read=read))
    expected = script.plain()
    assert script.attached(fail_after=5) is None
    assert script.attached(fail_after=5) is None
    assert script.attached() == expected
    assert not script.findings()


def test_a_transform_may_hold_a_member_of_an_int_enum(tmp_path):
    setup = """
import enum
class Resampling(enum.IntEnum):
    BICUBIC = 3
class Resized(torch.utils.data.TensorDataset):
    def __getitem__(self, index):
        return self.tensors[0][index] / self.options["resample"].value
rows = Resized(torch.randn(48, 8))
rows.options = {"resample": Resampling.BICUBIC}
loader = DataLoader(rows, 4)
"""
    script = Script(tmp_path, setup + LOOP.format(write="pass", read="step"))
    expected = script.plain()
    assert script.attached(fail_after=5) is None
    assert script.attached() == expected and script.num_updates < 12


@pytest.mark.parametrize(
    "define", ["scaled = lambda x: x * scale", "if True:\n        def scaled(x): return x * scale"]
)
def test_a_variable_that_only_a_function_of_the_epoch_reads_is_restored(tmp_path, define):
    text = f"""
for epoch in range(2):
    scale = 1.0
    {define}
    for step in range(6):
        update(scaled(torch.randn(4, 8)))
        scale = 1.0 + step
"""
    script = Script(tmp_path, text)
    expected = script.plain()
    assert script.attached(fail_after=4) is None
    assert script.attached() == expected


def test_a_set_from_which_training_takes_items_keeps_its_order(tmp_path):
    setup = "unlabeled = set(range(1000))\n"
    write = "for _ in range(80): unlabeled.remove(random.choice(list(unlabeled)))"
    script = Script(tmp_path, LOADER + setup + LOOP.format(write=write, read="list(unlabeled)"))
    expected = script.plain()
    assert script.attached(fail_after=10) is None
    assert script.attached() == expected


def test_I38_a_generator_that_has_been_sent_values_stops_the_restart(tmp_path):
    setup = """
def running_sum(total=0.0):
    while True:
        total += yield total
sums = running_sum(); next(sums)
"""
    script = Script(
        tmp_path, LOADER + setup + LOOP.format(write="total = sums.send(0.5)", read="total")
    )
    assert script.attached(fail_after=4) is None
    assert "sums could not be restored" in script.refusal()


def test_a_gradient_without_an_optimizer_is_kept_at_another_batch_size(tmp_path):
    text = """
        model.extra = torch.nn.Parameter(torch.zeros(()))
        loader = DataLoader(torch.ones(32, 8), {})
        for batch in loader:
            (model.extra * len(batch)).backward()
            update(batch)
        result = model.extra.grad
    """
    script = Script(tmp_path, text.format(2))
    script.attached(fail_after=7, every=2)
    script.write(text.format(4))
    assert script.attached()[1] == 32 and script.num_updates == 5
