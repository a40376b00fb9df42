"""A script that looks at or edits its loader and its iterators finds no wrapper in the way."""

import pytest

from tests.rigs.scripts_in_process import Script

PROGRAM = """
from torch.utils.data import *
class Shifted(Sampler):
    epoch = 0
    def __len__(self): return 5
    def __iter__(self):
        return iter([[(4 * n + i + self.epoch) % 20 for i in range(4)] for n in range(5)])
rows, batches = torch.randn(20, 8), list(Shifted())
loader = DataLoader(rows, {options})
for epoch in range(4):
    for batch in loader:
        update(batch)
    {edit}
"""
SHUFFLED, SHIFTED = "4, shuffle=True", "batch_sampler=Shifted()"
EDITS = {
    "batch size": (SHUFFLED, "if epoch == 1: loader.batch_sampler.batch_size = 5"),
    "drop_last": ("6, shuffle=True", "if epoch == 1: loader.batch_sampler.drop_last = True"),
    "epoch": (SHIFTED, "loader.batch_sampler.epoch = epoch + 1"),
    "isinstance": (
        SHIFTED,
        "loader.batch_sampler.epoch += isinstance(loader.batch_sampler, Shifted)",
    ),
    "without batches": ("None, sampler=Shifted()", "loader.sampler.epoch = epoch + 1"),
    "a copy": (SHUFFLED, "result = next(iter(copy.deepcopy(loader)))"),
    "a list": ("batch_sampler=batches", "random.shuffle(loader.batch_sampler); len(batches)"),
    "collate_fn": (SHUFFLED, "if epoch == 1: loader.collate_fn = lambda b: 2 * default_collate(b)"),
}


@pytest.mark.parametrize("failures", [(), (11, 3)], ids=["healthy", "with failures"])
@pytest.mark.parametrize("name", EDITS)
def test_it_ends_with_the_plain_weights(tmp_path, name, failures):
    options, edit = EDITS[name]
    script = Script(tmp_path, PROGRAM.format(options=options, edit=edit))
    expected = script.plain()
    for updates in failures:
        assert script.attached(fail_after=updates, every=1) is None
    assert script.attached() == expected and not script.findings()


def test_a_counted_iterator_looks_like_the_scripts_own(tmp_path):
    script = Script(
        tmp_path,
        """
        import inspect, operator
        listed, counter, made = iter(list(range(99))), itertools.count(), (n for n in range(99))
        for _ in range(6):
            update(torch.randn(4, 8) * (next(listed) + next(counter) + next(made)))
            peeked = next(copy.copy(listed))
            result = peeked, operator.length_hint(listed), repr(counter), inspect.isgenerator(made)
        """,
    )
    expected = script.plain()
    assert script.attached(fail_after=4, every=1) is None
    assert script.attached() == expected
