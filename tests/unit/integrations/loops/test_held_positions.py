"""A restart reads an iterator from its start, even if the program holds its position.

The iterator may have further state, which only all earlier items lead to.
"""

import itertools
from types import SimpleNamespace

import pytest

from tests.rigs.scripts_in_process import Script
from unbroken.integrations.loops import cursors

ROWS = """
import contextlib, types
def rows(number):
    with open(folder / "prepared", "a") as file:
        file.write(".")
    return torch.arange(number, number + 16.0).sin().reshape(2, 8)
"""

YIELDS_POSITION = """
def batches(state, scale=1.0):
    for number in itertools.count(state["file"]["row"]):
        yield scale * rows(number), {"file": {"row": number + 1}}
"""

WITH_NEXT = """
for step in range(30):
    batch, state = next(loader)
    update(batch)
result = state
"""

HOLD_IT = {
    "it comes with each item": YIELDS_POSITION
    + 'state = {"file": {"row": 0}}\nloader = batches(state)'
    + WITH_NEXT,
    "a context makes the iterator in a function": YIELDS_POSITION
    + """
def train(progress):
    with contextlib.ExitStack() as stack:
        loader = stack.enter_context(contextlib.closing(batches(state=progress.data, scale=2.0)))
        while progress.step < 30:
            batch, progress.data = next(loader)
            update(batch)
            progress.step += 1
    return progress.data
result = train(types.SimpleNamespace(step=0, data={"file": {"row": 0}}))
""",
    "the generator writes it into a dict": """
def batches(state):
    file = state["file"]
    while True:
        file["row"] += 1
        yield rows(file["row"]) + torch.rand(1)
result = {"file": {"row": 0}}
loader = batches(result)
for step in range(30):
    update(next(loader))
""",
    "it is the step's number": """
step = 0
loader = (rows(number) for number in itertools.count(step))
while step < 30:
    update(next(loader))
    step += 1
""",
    "the for statement makes the iterator": YIELDS_POSITION
    + """
state = {"file": {"row": 0}}
for batch, state in batches(state):
    update(batch)
    if state["file"]["row"] == 30:
        break
""",
    "the for statement names the iterator": YIELDS_POSITION
    + """
state = {"file": {"row": 0}}
loader = batches(state)
for batch, state in loader:
    update(batch)
    if state["file"]["row"] == 30:
        break
""",
    "the iterator spans epochs": YIELDS_POSITION
    + """
state = {"file": {"row": 0}}
loader = batches(state)
for epoch in range(3):
    for _ in range(10):
        batch, state = next(loader)
        update(batch)
""",
}

LACK_A_PART = {
    "a generator of the set-up": """
noise, counts = np.random.default_rng(0), [0]
def batches(state):
    for number in itertools.count(state):
        counts[0] += 1
        yield counts[0] * rows(number) * noise.random(), number + 1
state = 0
loader = batches(state)
"""
    + WITH_NEXT,
    "a buffer that shows only in later items": """
def batches(state):
    held = 0
    for number in itertools.count(state):
        yield rows(number + (held if number % 4 else 0)), number + 1
        held += 1
state = 0
loader = batches(state)
"""
    + WITH_NEXT,
    "a count that shows only after many items": """
def batches(state):
    for num_read, number in enumerate(itertools.count(state)):
        yield rows(number) * (1 + (num_read > 27)), number + 1
state = 0
loader = batches(state)
"""
    + WITH_NEXT,
    "a call that works only once": """
made = []
def batches(state):
    assert not made
    made.append(True)
    return ((rows(number), number + 1) for number in itertools.count(state))
state = 0
loader = batches(state)
"""
    + WITH_NEXT,
}


LIMITED = """
def batches(state):
    while True:
        state["row"] += 1
        yield rows(state["row"])
result = {"row": 0}
for batch in itertools.islice(batches(result), 30):
    update(batch)
"""


@pytest.fixture
def slow_items(monkeypatch):
    """Each item seems to take a minute."""
    monkeypatch.setattr(
        cursors, "COST_CLOCK", SimpleNamespace(monotonic=itertools.count(0, 60).__next__)
    )


def prepared_by_last_restart(script):
    """Fail after steps 13 and 26, compare with the plain script, and count the rows read again."""
    expected = script.plain()
    assert script.attached(fail_after=14, every=13) is None
    assert script.attached(fail_after=14, every=13) is None
    (script.folder / "prepared").write_text("")
    assert script.attached(every=13) == expected
    assert script.num_updates == 4
    assert script.certificate().grade != "inexact"
    return len((script.folder / "prepared").read_text()) - 4


@pytest.mark.matrix(quick=2)
@pytest.mark.parametrize("name", HOLD_IT)
def test_I13_a_restart_reads_the_items_from_the_start(tmp_path, capfd, name):
    assert prepared_by_last_restart(Script(tmp_path, ROWS + HOLD_IT[name])) == 26
    assert "WARNING" not in capfd.readouterr().err


def test_I13_a_limit_around_a_slow_iterator_does_not_count_anew(tmp_path, capfd, slow_items):
    script = Script(tmp_path, ROWS + LIMITED)
    expected = script.plain()
    script.attached(fail_after=27, every=13)
    assert script.attached(every=13) == expected and script.num_updates == 4


@pytest.mark.parametrize("name", LACK_A_PART)
def test_I13_a_slow_iterator_keeps_its_state_beside_the_position(tmp_path, name, slow_items):
    assert prepared_by_last_restart(Script(tmp_path, ROWS + LACK_A_PART[name])) == 26


RETURNS_ITS_ITERATOR = """
import gc, weakref
def train(state):
    loader = batches(state)
    scratch = torch.zeros(4)
    for step in range(3):
        batch, state = next(loader)
        update(batch)
    return loader, weakref.ref(scratch)
loader, scratch = train({"file": {"row": 0}})
gc.collect()
result = scratch() is None
"""


def test_an_iterator_that_outlives_its_training_keeps_no_other_variable_alive(tmp_path):
    script = Script(tmp_path, ROWS + YIELDS_POSITION + RETURNS_ITS_ITERATOR)
    assert script.attached() == script.plain()
