"""What a script keeps in a library's table, settings or container is restored (I24)."""

import numpy as np
import pandas as pd
import pytest

from tests.rigs.scripts_in_process import Script
from unbroken.state.discovery import library_data

IMPORTS = """
import configparser, functools, io, multiprocessing, re
from torch import nn
from torch.utils.data import Subset, TensorDataset
import pandas as pd
import scipy.sparse as sp
from omegaconf import OmegaConf
class Tracker:
    def __init__(self):
        self.table = pd.DataFrame(index=["loss"], columns=["total", "count"]).fillna(0)
"""

CONFIG = "(C := __import__('transformers').PretrainedConfig)(rate=0., text=C(names={'a': []}))"
METRIC = "model[0].mean = __import__('torchmetrics').MeanMetric()"
BETA = "__import__('scipy.stats').stats.beta(2, 2)"
NESTED = "model.config.text.best"

# The first value, what each step does with it, and how it is read at the end.
KINDS = {
    "cell": ("pd.DataFrame({'a': [0.] * 4, 'b': list('abcd')})", "v.loc[step % 4, 'a'] += 1", ""),
    "text": ("pd.DataFrame({'b': ['a'] * 50_000})", "v.loc[step, 'b'] = 'b'", ""),
    "new row": ("pd.DataFrame(columns=['step', 'loss'])", "v.loc[len(v)] = [step, 1.5]", ""),
    "new column": ("pd.DataFrame(index=['a'])", "v[f'epoch {step}'] = step", ""),
    "new table": ("pd.DataFrame()", "v = pd.concat([v, pd.DataFrame([{'at': step}])])", ""),
    "series": ("pd.Series([0., 0.])", "v[step % 2] += 1", ""),
    "tables": ("[]", "v.append(pd.DataFrame([{'at': step}]))", "pd.concat(v).to_csv()"),
    "attribute": ("Tracker()", "v.table.loc['loss', 'total'] += step / 2", "v.table.to_csv()"),
    "setting": ("OmegaConf.create({'a': {'n': 0}, 'b': '${a.n}'})", "v.a.n += step", "v.b"),
    "listed setting": ("OmegaConf.create({'a': []})", "v.a.append(step)", "str(v)"),
    "new setting": ("OmegaConf.create({0: 0})", "v[step + 1] = v.pop(step) + 1", "str(v)"),
    "sparse rows": ("sp.lil_matrix((4, 4))", "v[step % 4, 0] += 1", "v.toarray().tolist()"),
    "sparse": ("sp.csr_matrix(np.eye(3))", "v.data *= 1.5", "v.toarray().tolist()"),
    "new sparse": ("sp.csr_matrix(np.eye(3))", "v = v * 1.5", "v.toarray().tolist()"),
    "chain": ("collections.ChainMap({'a': 0})", "v['a'] += step", "v['a']"),
    "user list": ("collections.UserList()", "v.append(step)", "list(v)"),
    "ini": ("configparser.ConfigParser({'n': ''})", "v['DEFAULT']['n'] += 'x'", "v.defaults()"),
    "shared": ("multiprocessing.Value('i', 0)", "v.value += step", "v.value"),
    "masked": ("np.ma.zeros(3)", "v[step % 3] += step", "v.tolist()"),
    "records": ("np.zeros(3, [('a', 'f4'), ('b', 'i4')])", "v['a'][step % 3] += 1", "v.tolist()"),
    "objects": ("np.empty(15, object)", "v[step] = [step]", "v.tolist()"),
    "words": ("np.array(['a'] * 15)", "v[step] = 'b'", "v.tolist()"),
    "day": ("np.datetime64('2027-01-01')", "v = v + np.timedelta64(1, 'D')", "str(v)"),
    "moment": ("pd.Timestamp('2027-01-01')", "v = v + pd.Timedelta(1, 'D')", "str(v)"),
    "saved to memory": ("None", "v = io.BytesIO(bytes([step])) if step < 2 else v", "v.read()"),
    "written to memory": ("io.BytesIO(b'old')", "v.write(bytes([step]))", "v.getvalue(), v.tell()"),
    "closed text": ("io.StringIO()", "step == 1 and v.close()", "v.closed"),
    "metric of the model": (METRIC, "v.update(step)", "v.compute()"),
    "distribution": (f"{BETA}; v.random_state = 0", "v.rvs()", "v.rvs()"),
    "distribution without a seed": (BETA, "v.rvs()", "v.rvs()"),
    "sparse tensor": ("torch.eye(3).to_sparse()", "v = v * 1.5", "v.to_dense()"),
    "sparse in place": ("torch.eye(3).to_sparse()", "v.mul_(1.5)", "v.to_dense()"),
    "option of a loss": ("nn.HuberLoss()", "v.delta += .01", "v.delta"),
    "dropout of the model": ("model[1]", "v.p += .01", "v.p"),
    "momentum": ("nn.BatchNorm1d(2)", "v.momentum *= .9", "v.momentum"),
    "config": (CONFIG, "v.rate += .5; v.text.names['a'].append(step)", "v.rate, v.text.names"),
    "config of the model": (f"setattr(model, 'config', {CONFIG})", f"{NESTED} = step", NESTED),
    "new subset": ("Subset(range(30), range(30))", "v = Subset(v, range(1, len(v)))", "list(v)"),
    "subset": ("Subset(range(30), list(range(30)))", "v.indices.pop()", "list(v)"),
    "dataset": ("TensorDataset(torch.zeros(4))", "v.tensors[0].add_(step)", "v[0]"),
}  # fmt: skip


def program(first, change, read):
    return f"""{IMPORTS}
def main():
    v = {first}
    for step in range(15):
        {change}
        update(torch.randn(4, 8))
    return {read or "v.to_csv()"}
result = main()
"""


@pytest.mark.parametrize("kind", KINDS)
def test_it_comes_through_two_failures_without_a_finding(tmp_path, kind):
    script = Script(tmp_path, program(*KINDS[kind]))
    expected = script.plain()
    script.attached(fail_after=5)
    script.attached(fail_after=5)
    assert script.attached() == expected
    assert not script.findings()


def test_a_launch_gets_its_own_value_of_a_setting_that_training_has_not_changed(tmp_path):
    def text(note):
        first = f"OmegaConf.create({{'n': 0, 'note': '{note}'}})"
        return program(first, "v.n += 1", "f'{v.n} {v.note}'")

    script = Script(tmp_path, text("new"))
    expected = script.plain()
    script.write(text("old"))
    script.attached(fail_after=8)
    script.write(text("new"))
    assert script.attached() == expected


def test_a_changed_table_that_cannot_be_saved_stops_the_resume(tmp_path):
    script = Script(tmp_path, program("pd.Series([None] * 15)", "v[step] = re.compile('a')", "0"))
    script.attached(fail_after=8)
    assert "v could not be restored" in script.refusal()


@pytest.mark.parametrize(
    ("first", "change"),
    [
        ("rows", "v = v.select(range(len(v) - 1))"),
        ("None", "v = rows.shuffle(seed=0) if step == 1 else v"),
        ("functools.partial(round, 0)", "v = functools.partial(round, v(0) + 1)"),
    ],
)
def test_replaced_data_that_cannot_be_saved_stops_the_resume(tmp_path, first, change):
    rows = "import datasets\nrows = datasets.Dataset.from_dict({'x': list(range(20))})"
    script = Script(tmp_path, rows + program(first, change, "str(v)"))
    script.attached(fail_after=8)
    assert "v could not be restored" in script.refusal()


def test_data_that_each_epoch_makes_anew_needs_no_saving(tmp_path):
    script = Script(
        tmp_path,
        """
        import datasets, types
        rows = datasets.Dataset.from_dict({"x": list(range(20))})
        shuffled, state = rows, types.SimpleNamespace(rows=rows)
        for epoch in range(3):
            shuffled, state.rows = rows.shuffle(seed=epoch), rows.shuffle(seed=epoch + 1)
            for step in range(5):
                update(torch.randn(4, 8) + shuffled[step]["x"] - state.rows[step]["x"])
        """,
    )
    expected = script.plain()
    script.attached(fail_after=14)
    assert script.attached() == expected


TIMES = pd.to_datetime(["2027-01-01", None, "2027-07-01"])
TABLE = pd.DataFrame(
    {
        "small": np.array([1, 2, 3], np.int8),
        "text": ["a", None, "c"],
        "nullable": pd.array([1, None, 3], "Int64"),
        "mixed": [pd.NA, [1], pd.Timedelta(1, "s")],
        "class": pd.Categorical(["b", None, "a"], ["b", "a"], ordered=True),
        "time": TIMES,
        "zoned": TIMES.tz_localize("Europe/Berlin"),
    }
)


@pytest.mark.parametrize(
    "table",
    [
        TABLE,
        TABLE.set_index(["text", "small"]),
        TABLE.set_index("zoned").rename_axis(columns="name"),
        TABLE[["small", "small"]].iloc[::-1],
        TABLE.iloc[:0],
        TABLE[[]],
        pd.concat([TABLE, TABLE]),
    ],
)
def test_a_table_is_rebuilt_with_its_types_and_labels(table):
    pd.testing.assert_frame_equal(library_data.build(library_data.parts_of(table)), table)
    assert library_data.stamp_of(table) == library_data.stamp_of(table)
