"""A restore brings back containers, handles and generators of any kind, and names what it has not
brought back (I24).
"""

import struct

import pytest
import torch

from tests.rigs.journals import journal
from tests.rigs.scripts_in_process import Script
from unbroken.integrations import carried_gradients
from unbroken.state.discovery import decoder

STEPS = """
for step in range(15):
    update(torch.randn(4, 8))
    {body}
result = {result}
"""

RANKED = """
import bisect
class Ranked({base}):
    def __init__(self):
        super().__init__()
        self.ranks = []
    def __setitem__(self, name, entry):
        rank, value = entry
        bisect.insort(self.ranks, (rank, name))
        super().__setitem__(name, value)
        for _, key in self.ranks if hasattr(self, "move_to_end") else ():
            self.move_to_end(key)
    def __delitem__(self, name):
        raise TypeError
    def clear(self):
        raise TypeError
scores = Ranked()
"""

WATCH = """
class Watch:
    def __init__(self):
        self.rows, self.row = [], None
    def over(self, items):
        for number, item in enumerate(items):
            assert self.row is None
            self.row = [number]
            yield item
            assert self.rows
    def close(self, value):
        self.rows.append([*self.row, value])
        self.row = None
loader, watch = DataLoader(Noisy(10), 2, shuffle=True), Watch()
"""

BAR = """
import rich.progress
progress = rich.progress.Progress(disable=True)
"""

EPOCHS = """
import queue
class Buffered:
    def __init__(self, rows):
        self.queue, self.num_left = queue.Queue(), len(rows)
        for row in rows:
            self.queue.put(row)
    def __iter__(self):
        return self
    def __next__(self):
        if not self.num_left:
            raise StopIteration
        self.num_left -= 1
        return self.queue.get()
class Epochs:
    number, batches = 0, None
    def begin(self):
        if self.batches is not None and not self.batches.num_left:
            self.number += 1
            {close}
        self.batches = Buffered(torch.arange(160.0).add(self.number).sin().reshape(5, 4, 8))
        return self.batches
epochs = Epochs()
for _ in range(3):
    for batch in epochs.begin():
        update(batch)
    epochs.batches = epochs.batches if epochs.number < 2 else None
"""

PROGRAMS = {
    "a cache has the libraries' constants in its keys": """
import datetime, decimal, fractions, numpy
cache = {}
def constant(step):
    of_torch = torch.channels_last, torch.strided, torch.per_tensor_affine
    numbers = fractions.Fraction(1, 3), decimal.Decimal("0.1"), datetime.date(2020, 1, 2)
    key = *of_torch, numpy.dtype("float32"), *numbers
    return cache.setdefault(key, [step, slice(1, None), ...])
"""
    + STEPS.format(body="constant(step)", result="repr(cache)"),
    "a dict takes pairs": RANKED.format(base="dict")
    + STEPS.format(
        body="scores[str(step)] = -step, step", result="[*scores.items()], scores.ranks"
    ),
    "a generator takes turns with the step": WATCH
    + """
for epoch in range(3):
    for number, batch in enumerate(watch.over(loader)):
        watch.close(number * update(batch).item())
result = watch.rows
""",
    "each epoch has a task of a progress bar": BAR
    + """
for epoch in range(3):
    task = progress.add_task("epoch", total=5)
    for step in range(5):
        update(torch.randn(4, 8))
        progress.advance(task)
result = progress.tasks[-1].completed
""",
    "an iterator is renewed inside an epoch": """
validation = DataLoader(torch.randn(6, 8), 2, generator=torch.Generator())
waiting, result = iter(validation), []
for epoch in range(3):
    for step in range(5):
        update(torch.randn(4, 8))
        if step == 0:
            result.append([next(waiting) for _ in range(3)])
            waiting = iter(validation)
""",
    "an ordered dict sorts itself": RANKED.format(base="collections.OrderedDict")
    + STEPS.format(
        body="scores[str(step)] = -step, step", result="[*scores.items()], scores.ranks"
    ),
    "such a dict has a derived value": RANKED.format(base="collections.OrderedDict")
    + """
class Criterion:
    @classmethod
    def log(cls, step):
        if "double" not in scores:
            scores["half"] = 1, lambda found: found[0] / 2
            scores["double"] = 2, lambda found: found[0] * 2
        scores[step] = 3 + step, step + 1
"""
    + STEPS.format(body="Criterion.log(step)", result="scores['double'](scores), scores.ranks"),
    "each epoch has such a dict": RANKED.format(base="collections.OrderedDict")
    + """
result = []
for epoch in range(3):
    scores = Ranked()
    scores["first"] = 0, 0
    for step in range(5):
        update(torch.randn(4, 8))
        scores[str(step)] = -1 - step, step
        scores.move_to_end("first")
    result.append([*scores.items(), scores.ranks])
""",
    "a dict doubles what it gets": """
class Doubled(dict):
    def __setitem__(self, key, value):
        super().__setitem__(key, 2 * value)
seen = Doubled()
"""
    + STEPS.format(body="seen[step] = step", result="dict(seen)"),
    "a dict's entries are also its attributes": """
class Easy(dict):
    def __setattr__(self, key, value):
        super().__setattr__(key, value)
        super().__setitem__(key, value)
    __setitem__ = __setattr__
state = Easy()
state.total = 0
"""
    + STEPS.format(body="state.total += step", result="state.total, dict(state)"),
    "a list counts what it gets, and is read in a random order": """
class Memory(list):
    count = 0
    def extend(self, items):
        self.count += len(items)
        super().extend(items)
    def __iter__(self):
        return iter(random.sample(self[:], len(self)))
memory = Memory()
"""
    + STEPS.format(body="memory.extend([step])", result="memory[:], memory.count, random.random()"),
    "a set takes only its own kind of update": """
class Tags(set):
    def update(self, text):
        super().update(text.split())
tags = Tags()
"""
    + STEPS.format(body="tags.update(f'a{step} b')", result="sorted(tags)"),
    "an epoch's object loses an attribute": """
import types
result = []
for epoch in range(3):
    notes = types.SimpleNamespace(is_first=True)
    for step in range(5):
        update(torch.randn(4, 8))
        result.append(vars(notes).pop("is_first", False))
""",
    "a generator reads the meters of the step": """
class Meters:
    def __init__(self):
        self.total = self.count = 0
    def log_every(self, items, every):
        number = 0
        for item in items:
            yield item
            if number % every == 0:
                mean = self.total / self.count
            number += 1
def train_one_epoch(loader):
    meters = Meters()
    for number, batch in enumerate(meters.log_every(loader, 2)):
        meters.total += number * update(batch).item()
        meters.count += 1
    return meters.total
loader, result = DataLoader(Noisy(10), 2, shuffle=True), []
for epoch in range(3):
    result.append(train_one_epoch(loader))
""",
    "a variable holds the generator that takes turns": WATCH
    + """
for epoch in range(3):
    batches = watch.over(loader)
    for batch in batches:
        watch.close(update(batch).item())
result = watch.rows
""",
    "next reads the generator that takes turns": WATCH
    + """
batches = watch.over(torch.full((4, 8), float(number)) for number in itertools.count())
for step in range(15):
    watch.close(update(next(batches)).item())
result = watch.rows
""",
    "the epochs take turns with a generator": WATCH
    + """
for epoch in watch.over(range(3)):
    for batch in loader:
        update(batch)
    watch.close(epoch)
result = watch.rows
""",
    "a step adds the task": BAR
    + """
task = None
for step in range(15):
    if step % 5 == 0:
        if task is not None:
            progress.remove_task(task)
        task = progress.add_task("part", total=5)
    update(torch.randn(4, 8))
    progress.advance(task)
result = [(one.description, one.completed) for one in progress.tasks]
""",
    "an object holds the tasks": BAR
    + """
import types
def new_tasks():
    return {name: progress.add_task(name) for name in ("steps", "samples")}
bars = types.SimpleNamespace()
for epoch in range(3):
    bars.tasks = new_tasks()
    for step in range(5):
        update(torch.randn(4, 8))
        progress.advance(bars.tasks["samples"], 4)
result = progress.tasks[-1].completed
""",
    "an epoch asks the last one's iterator, which has a queue": EPOCHS.format(close=""),
    "an iterator is renewed under a condition": """
validation = DataLoader(torch.randn(6, 8), 2, shuffle=True)
waiting, result = iter(validation), []
for step in range(15):
    update(torch.randn(4, 8))
    result.append(next(waiting))
    waiting = iter(validation) if step % 2 else waiting
""",
}


@pytest.mark.matrix(quick=4)
@pytest.mark.parametrize("name", PROGRAMS)
def test_I13_two_resumes_are_exact_and_silent(name, tmp_path, runtime, capsys):
    script = Script(tmp_path, PROGRAMS[name])
    expected = script.plain()
    assert script.attached(fail_after=10, every=4) is None
    assert script.attached(fail_after=6, every=4) is None
    assert script.attached(every=4) == expected
    assert script.num_updates == 3
    assert "WARNING" not in capsys.readouterr().err
    assert not script.findings()


@pytest.mark.parametrize(
    "close", ["assert self.batches.queue.empty()", "list(self.batches.queue.queue)"]
)
def test_I24_the_use_of_a_dropped_iterators_unsaved_part_is_named(close, tmp_path, runtime):
    script = Script(tmp_path, EPOCHS.format(close=close))
    expected = script.plain()
    script.attached(fail_after=8)
    assert script.attached() == expected
    assert "epochs.batches.queue could not be restored" in script.notes()
    assert script.verdict() == "not verified"


def test_I24_an_entry_whose_key_cannot_be_saved_is_named_by_its_place(tmp_path, runtime):
    body = "waiting.setdefault((step, queue.Queue()), step)"
    text = "import queue\nwaiting = {}" + STEPS.format(body=body, result="0")
    script = Script(tmp_path, text)
    script.attached(fail_after=2, every=1)
    script.attached()
    said = script.notes()
    assert "not verified: waiting[#0]" in said and "sequence" not in said


def test_I24_a_generators_counter_that_the_restart_cannot_repeat_is_named(tmp_path, runtime):
    text = """
        def batches(results):
            num_good = 0
            while True:
                yield torch.ones(4, 8) * (num_good > 12)
                num_good += bool(results)
        results = []
        for batch in itertools.islice(batches(results), 15):
            results.append(update(batch).item())
    """
    script = Script(tmp_path, text)
    script.attached(fail_after=8)
    script.attached()
    assert "batches.num_good could not be restored" in script.notes()
    assert script.verdict() != "verified"


@pytest.mark.parametrize(
    ("state", "body", "name"),
    [
        ("totals = {}", "totals['all'] = torch.full((2,), step)", "totals['all']"),
        ("last = None", "last = [last and last[1], torch.full((2,), step)]", "last"),
        ("totals = []", "totals.append({'all': torch.full((2,), step)})", "totals"),
    ],
)
def test_I24_a_value_that_the_restore_has_changed_stops_the_resume(
    state, body, name, tmp_path, runtime, monkeypatch
):
    script = Script(tmp_path, state + STEPS.format(body=body, result=state.split()[0]))
    script.attached(fail_after=8)
    new = decoder.Decoder.new

    def new_with_a_fault(self, number, content, live):
        value = new(self, number, content, live)
        return value + 1 if content[0] == "tensor" else value

    monkeypatch.setattr(decoder.Decoder, "new", new_with_a_fault)
    assert f"{name} could not be restored" in script.refusal() and not script.num_updates


LOSSES = {
    "the step is in the loop": """
        loss = model(torch.randn(4, 8)).square().mean()
        result.append(loss.item())
        loss.backward()
        optimizer.step()
    """,
    "a function makes the step": """
        loss = update(torch.randn(4, 8)).detach()
        result.append(loss.item())
    """,
}


@pytest.mark.parametrize("name", LOSSES)
def test_a_validation_that_reuses_the_name_loss_stays_out_of_the_journal(name, tmp_path, runtime):
    text = f"""
    result = []
    for step in range(6):
        {LOSSES[name].strip()}
        if step % 2:
            loss = 100 + model(torch.randn(4, 8)).square().mean()
    """
    script = Script(tmp_path, text)
    _, losses = script.attached()
    stored = [bytes.fromhex(one["loss"]) for one in journal(script.run) if "loss" in one]
    assert stored == [struct.pack(">d", loss) for loss in losses]


def test_a_sparse_gradient_that_is_still_accumulating_is_restored(tmp_path, runtime):
    text = """
        table = torch.nn.Embedding(6, 8, sparse=True)
        slow = torch.optim.SparseAdam(table.parameters(), lr=0.1)
        for step in range(10):
            update(table(torch.randint(6, (4,))))
            if step % 5 == 4:
                slow.step()
                slow.zero_grad()
        result = table.weight.detach()
    """
    script = Script(tmp_path, text)
    script.attached(fail_after=4)
    assert script.attached() == script.plain() and not script.findings()


def test_a_combination_of_flags_is_restored(tmp_path, runtime):
    text = """
        import re
        seen, result = re.NOFLAG, []
        for step in range(10):
            update(torch.randn(4, 8))
            seen = {1: re.I | re.M, 4: re.NOFLAG}.get(step, seen)
            result.append(int(seen))
    """
    script = Script(tmp_path, text)
    script.attached(fail_after=4)
    script.attached(fail_after=4)
    assert script.attached() == script.plain() and not script.findings()


CLEARING = """
    scale = torch.nn.Parameter(torch.ones(8))
    optimizer.add_param_group({{"params": [scale]}})
    for step in range(16):
        loss = (model(torch.randn(4, 8)) * scale).square().mean()
        {}
        loss.backward()
        optimizer.step()
        tick()
    result = scale.detach()
"""


@pytest.mark.parametrize(
    "clearing", ["pass", "model.zero_grad()", "step % 2 or optimizer.zero_grad()"]
)
def test_gradients_that_the_script_does_not_clear_are_restored(tmp_path, runtime, clearing):
    script = Script(tmp_path, CLEARING.format(clearing))
    for num_updates in (8, 2, 2):
        script.attached(fail_after=num_updates, every=1)
    assert script.attached() == script.plain() and not script.findings()


@pytest.mark.parametrize(
    "clearing",
    [
        "optimizer.zero_grad()",
        "optimizer.zero_grad(set_to_none=False)",
        "step and [one.grad.data.zero_() for one in (*model.parameters(), scale)]",
    ],
)
def test_gradients_that_the_script_clears_are_not_saved(tmp_path, runtime, monkeypatch, clearing):
    backward, saved, state_of = torch.autograd.backward, [], carried_gradients.gradient_state
    monkeypatch.setattr(
        carried_gradients,
        "gradient_state",
        lambda *args: saved.append(state_of(*args)) or saved[-1],
    )
    script = Script(tmp_path, CLEARING.format(clearing))
    for num_updates in (2, 2, 2, 6):
        script.attached(fail_after=num_updates, every=1)
    assert len(saved) > 0 and not any(state["pending"] for state in saved)
    assert script.attached() == script.plain() and torch.autograd.backward is backward


@pytest.mark.parametrize(
    ("clearing", "fail_after"),
    [
        ("pass", 2),
        ("pass", 3),
        ("step % 2 or optimizer.zero_grad()", 2),
        ("step % 2 or optimizer.zero_grad()", 4),
    ],
)
def test_a_resume_from_before_carried_gradients_were_seen_stops(
    tmp_path, runtime, clearing, fail_after
):
    script = Script(tmp_path, CLEARING.format(clearing))
    script.attached(fail_after=fail_after, every=1)
    assert carried_gradients.LOST in script.refusal() and script.num_updates == 0
    assert script.allowing("lost") is not None
