"""No data is dropped for its size or its place (I24)."""

import contextlib
import random

import pytest

from tests.rigs.scripts_in_process import Script
from unbroken.state.discovery import deep_watch, graph

LOOP = """
for epoch in range(3):
    scale = 1 + {read}
    for step in range(5):
        index = 300 * step + epoch
        {write}
        loss = update(torch.randn(4, 8) / scale + {read})
result = repr({read})
"""
RECORD = """
class Record:
    {body}
    def __init__(self):
        self.seen = 0
"""
NEST = """
def nest(depth):
    return {"inner": nest(depth - 1)} if depth else {"seen": 0}
def leaf(value):
    return leaf(value["inner"]) if "inner" in value else value
"""

# The set-up, a write, and a sum of what has been written.
KINDS = {
    "records": (
        "rows = [{'id': n, 'seen': 0} for n in range(2000)]",
        "rows[index]['seen'] += 1",
        "sum(row['seen'] for row in rows)",
    ),
    "two views of the records": (
        "rows = [{'seen': 0} for _ in range(2000)]; named = dict(enumerate(rows)); last = None",
        "named[index]['seen'] += 1; (last or rows[0])['seen'] += 2; last = rows[index]",
        "sum(n * row['seen'] for n, row in enumerate(rows)) / 1000",
    ),
    "records in a growing list": (
        "rows = [{'seen': 0} for _ in range(2000)]; first = list(rows)",
        "first[index]['seen'] += 1; rows.insert(0, {'seen': 1})",
        "sum(row['seen'] for row in rows)",
    ),
    "objects": (
        RECORD.format(body="") + "rows = tuple(Record() for _ in range(2000))",
        "rows[index].seen += 1",
        "sum(row.seen for row in rows)",
    ),
    "slots": (
        RECORD.format(body="__slots__ = ('seen',)") + "rows = [Record() for _ in range(2000)]",
        "rows[index].seen += 1",
        "sum(row.seen for row in rows)",
    ),
    "an item that moves to its neighbour": (
        "rows = [None, *([n] for n in range(2000))]",
        "rows[index + 1].append(rows[index + 2].pop(0) if rows[index + 2] else 0)",
        "sum(len(row) ** 2 for row in rows[1:]) / 1000",
    ),
    "arrays in tuples": (
        "rows = [(n, np.zeros(2)) for n in range(2000)]",
        "rows[index][1][0] += 1",
        "float(sum(row[1][0] for row in rows))",
    ),
    "tensors": (
        "rows = [{'logits': torch.zeros(2)} for _ in range(2000)]",
        "rows[index]['logits'].data[0] += 1; rows[index + 5]['logits'] = torch.ones(2)",
        "float(torch.stack([row['logits'] for row in rows]).sum())",
    ),
    "generators": (
        "rows = [[random.Random(n)] for n in range(1300)]",
        "rows[index][0].random()",
        "sum(row[0].getstate()[1][-1] for row in rows[::100]) / 1000",
    ),
    "a few cells of a large array": (
        "table = np.zeros(5_000_000)",
        "table[1_234_567] += epoch > 0",
        "float(table[1_234_567])",
    ),
    "a cycle": (
        "rows = [{'seen': 0} for _ in range(2000)]; [row.update(a=row, b=rows) for row in rows]",
        "rows[index]['a']['seen'] += 1",
        "sum(row['seen'] for row in rows)",
    ),
    "50 levels from the set-up": (
        NEST + "rows = [{}] * 2000 + [nest(50)]",
        "leaf(rows[-1])['seen'] += 1",
        "leaf(rows[-1])['seen']",
    ),
    "50 levels from the training": (
        NEST + "tree = nest(0)",
        "tree = tree if 'inner' in tree else nest(50); leaf(tree)['seen'] += 1",
        "leaf(tree)['seen']",
    ),
}


def script_of(folder, kind):
    setup, write, read = KINDS[kind]
    return Script(folder, setup + LOOP.format(write=write, read=read))


def check_resume(script):
    expected = script.plain()
    assert script.attached(fail_after=8) is None
    assert script.attached(fail_after=5) is None
    assert script.attached() == expected
    assert not script.findings()


@pytest.mark.parametrize("kind", KINDS)
def test_a_change_in_a_long_container_is_restored(tmp_path, kind):
    check_resume(script_of(tmp_path, kind))


@pytest.mark.long
def test_a_late_first_write_to_an_array_of_any_size_is_restored(tmp_path):
    text = """
        table = np.zeros(40_000_000)
        for step in range(30):
            table[1_234_567] += step == 19
            update(torch.randn(4, 8) + table[1_234_567] * (step > 25))
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    assert script.attached(fail_after=23, every=1) is None
    assert script.attached() == expected


def test_a_stop_finds_a_write_that_the_samples_have_missed(tmp_path):
    text = """
        import signal
        table = torch.zeros(10_000_000)
        for step in range(15):
            table.data[1_234_567] += step == 6
            update(torch.randn(4, 8) + table[1_234_567])
            if step == 7 and (folder / "wanted").exists():
                signal.raise_signal(signal.SIGTERM)
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    (tmp_path / "wanted").touch()
    with pytest.raises(SystemExit):
        script.attached()
    (tmp_path / "wanted").unlink()
    assert script.attached() == expected


@pytest.mark.matrix(quick=3)
@pytest.mark.parametrize("seed", range(50))
def test_the_audit_finds_a_value_that_is_hidden_from_the_walk(tmp_path, monkeypatch, seed):
    dice, add = random.Random(seed), graph.ObjectGraph.add
    makers = (
        "[{}]",
        "{{'a': {}}}",
        "({}, 1)",
        "types.SimpleNamespace(a={})",
        "collections.deque([{}])",
    )
    suffixes = ("[0]", "['a']", "[0]", ".a", "[0]")
    value, write = dice.choice(
        [("[0]", "{}[0] += 1"), ("np.zeros(1)", "{}[0] += 1"), ("torch.zeros(1)", "{}.add_(1)")]
    )
    paths = ["state"]
    layers = dice.choices(range(len(makers)), k=dice.randint(1, 8))
    for layer in layers:
        paths.append(paths[-1] + suffixes[layer])
    for layer in reversed(layers):
        value = makers[layer].format(value)
    hidden, was_hidden = dice.choice(paths), []

    def add_unless_hidden(self, path, value, parent="", key=None):
        with monkeypatch.context() as patch:
            if path == hidden:
                was_hidden.append(path)
                patch.setattr(graph, "MAX_OBJECTS", 0)
            return add(self, path, value, parent, key)

    monkeypatch.setattr(graph.ObjectGraph, "add", add_unless_hidden)
    loop = LOOP.format(write=write.format(paths[-1]), read=f"float({paths[-1]}[0])")
    check_resume(Script(tmp_path, f"import types\nstate = {value}{loop}"))
    assert was_hidden


@pytest.mark.parametrize("holder", ["rows", "model.rows"])
@pytest.mark.parametrize(("first_write", "ending"), [(0, "fail"), (9, "stop")])
def test_a_container_that_is_slow_to_search_is_searched_at_first_and_at_a_stop(
    tmp_path, monkeypatch, holder, first_write, ending
):
    monkeypatch.setattr(deep_watch.DeepWatch, "is_affordable", lambda *_: False)
    text = f"""
        import signal
        {holder} = [{{"seen": 0}} for _ in range(2000)]
        for step in range(15):
            {holder}[1500]["seen"] += step >= {first_write}
            update(torch.randn(4, 8) + {holder}[1500]["seen"])
            if step == 10 and (folder / "stop").exists():
                signal.raise_signal(signal.SIGTERM)
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    (tmp_path / ending).touch()
    with contextlib.suppress(SystemExit):
        script.attached(fail_after=7 if ending == "fail" else None)
    (tmp_path / ending).unlink()
    assert script.attached() == expected and script.num_updates < 15 and not script.findings()


@pytest.mark.parametrize("epochs", ["if True", "for epoch in range(1)"], ids=["flat", "nested"])
def test_the_last_checkpoint_has_a_write_that_the_samples_have_missed(tmp_path, epochs):
    text = f"""
        table = torch.zeros(10_000_000)
        {epochs}:
            for step in range(14):
                table.data[1_234_567] += step == 13
                update(torch.randn(4, 8))
        result = float(table[1_234_567])
    """
    script = Script(tmp_path, text)
    assert script.attached() == script.plain()
    assert script.plain() == script.attached() and not script.num_updates


def test_a_resume_with_unsearched_state_is_not_verified(tmp_path, monkeypatch):
    monkeypatch.setattr(deep_watch.DeepWatch, "is_affordable", lambda *_: False)
    script = Script(tmp_path, KINDS["records"][0] + LOOP.format(write="", read="len(rows)"))
    script.attached(fail_after=8)
    assert script.attached() == script.plain()
    assert script.findings() == ["rows could not be restored"]


def test_changed_records_that_the_restart_lacks_stop_the_resume(tmp_path):
    setup, write, read = KINDS["records"]
    setup = setup.replace("2000", "2000 + (folder / 'more').exists()")
    script = Script(tmp_path, setup + LOOP.format(write=write, read=read))
    script.attached(fail_after=8)
    (tmp_path / "more").touch()
    assert "rows could not be restored" in script.refusal() and not script.num_updates


def test_a_value_that_is_too_deep_to_be_saved_stops_the_resume(tmp_path):
    setup, write, read = KINDS["50 levels from the training"]
    script = Script(tmp_path, setup + LOOP.format(write=write.replace("50", "200"), read=read))
    script.attached(fail_after=8)
    assert "could not be restored" in script.refusal() and not script.num_updates


TABLES = {
    "array": ("np.ones(300_000)", "data.table *= 0.5", "self.table[index]"),
    "one element": ("np.ones(300_000)", "data.table[7] *= 0.5", "self.table[7]"),
    "replaced": ("torch.ones(600_000)", "data.table = data.table * 0.5", "self.table[index]"),
    "records": (
        "[{'weight': 1.0} for _ in range(20_000)]",
        "data.table[7]['weight'] *= 0.5",
        "self.table[7]['weight']",
    ),
}


@pytest.mark.parametrize("kind", TABLES)
def test_a_large_attribute_of_a_data_set_is_restored(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(deep_watch, "SCAN_SHARE", 1e6)  # the audit is due on any machine
    table, write, read = TABLES[kind]
    text = f"""
        class Weighted(torch.utils.data.Dataset):
            def __init__(self):
                self.table = {table}
            def __len__(self):
                return 20
            def __getitem__(self, index):
                return torch.full((8,), float({read}) + index)
        data = Weighted()
        loader = DataLoader(data, 4)
        for epoch in range(3):
            for batch in loader:
                loss = update(batch)
            {write}
    """
    check_resume(Script(tmp_path, text))
