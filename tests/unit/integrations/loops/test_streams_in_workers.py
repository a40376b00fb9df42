"""Data resumes exactly in persistent workers, which keep their copy from epoch to epoch."""

import pytest

from tests.rigs.scripts_in_process import Script

SORTED = """
    class Sorted({base}):
        def __init__(self, source):
            self.source, self.waiting, self.passes = source, [], 0
        def __iter__(self):
            self.waiting += [(row, {payload}) for row in self.source]
            for start in range(0, len(self.waiting), 2):
                for row, _ in sorted(self.waiting[start : start + 2]):
                    yield torch.rand(8) + row / 10 + self.passes
            self.waiting = []
            self.passes += 1
"""
LOOP = """
    loader, validation = (
        DataLoader(rows(size), 2, num_workers=1, persistent_workers=True, generator=generator)
        for size in (10, 4)
    )
    result = []
    for epoch in range(4):
        for batch in loader:
            update(batch)
        result.append([model(batch).sum().item() for batch in validation])
"""
PIPE = """
    from torch.utils.data.datapipes.iter import IterableWrapper
    rows = lambda size: Sorted(IterableWrapper(range(size)).shuffle())
"""
STREAM = """
    rows = lambda size: Sorted(range(size))
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("base", "rows", "payload", "generator"),
    [
        ("IterableDataset", STREAM, "0", "None"),
        ("IterDataPipe", PIPE, "0", "None"),
        ("IterDataPipe", PIPE, "torch.zeros(50_000)", "torch.Generator().manual_seed(1)"),
    ],
    ids=["stream", "pipe", "pipe with a large buffer and a generator"],
)
def test_a_stream_that_tidies_up_after_its_last_batch_resumes_exactly(
    tmp_path, base, rows, payload, generator
):
    stage = SORTED.format(base=f"torch.utils.data.{base}", payload=payload)
    script = Script(tmp_path, f"{stage}{rows}    generator = {generator}{LOOP}")
    expected = script.plain()
    assert script.attached(fail_after=8) is None
    assert script.attached(fail_after=7, every=2) is None
    assert script.attached() == expected
    assert script.findings() == []


ROWS = """
    class Rows(torch.utils.data.{base}):
        def __init__(self):
            self.level, self.transform = 1.0, torch.sin
        def __len__(self):
            return 6
        def __getitem__(self, index):
            return self.transform(torch.rand(8) * self.level + index)
        def __iter__(self):
            return map(self.__getitem__, range(6))
    rows = Rows()
    loader = DataLoader(rows, 2, num_workers=1, persistent_workers=True)
    for epoch in range(4):
        {before}
        for batch in loader:
            update(batch)
        {after}
"""


@pytest.mark.long
@pytest.mark.parametrize("base", ["Dataset", "IterableDataset"])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("pass", "rows.level *= 0.7"),
        ("rows.level = 0.5 + epoch", "pass"),
        ("if epoch: rows.transform = torch.cos", "pass"),
        ("rows.transform = torch.cos", "pass"),
    ],
)
def test_a_restarted_worker_misses_the_scripts_changes_as_the_first_did(
    tmp_path, base, before, after
):
    script = Script(tmp_path, ROWS.format(base=base, before=before, after=after))
    expected = script.plain()
    for fail_after in (4, 3, 4):  # at an epoch's end, and inside the next two
        assert script.attached(fail_after, every=1) is None
    assert script.attached() == expected
    assert script.findings() == []


@pytest.mark.long
@pytest.mark.parametrize("is_persistent", [True, False])
def test_a_generator_that_a_worker_creates_on_first_use_goes_on(tmp_path, is_persistent):
    script = Script(
        tmp_path,
        f"""
        OPERATORS = {{}}
        def augment(row):
            dice = OPERATORS.setdefault("noise", np.random.default_rng(42))
            return row + torch.tensor(dice.normal(size=8)).float()
        class Rows(torch.utils.data.Dataset):
            def __init__(self): self.rows, self.transform = torch.randn(20, 8), augment
            def __len__(self): return 20
            def __getitem__(self, index): return self.transform(self.rows[index])
        loader = DataLoader(
            Rows(), 4, True, num_workers=2, multiprocessing_context="fork",
            persistent_workers={is_persistent},
        )
        for epoch in range(3):
            for batch in loader:
                update(batch)
        """,
    )
    expected = script.plain()
    for fail_after in (5, 6):
        assert script.attached(fail_after, every=1) is None
    assert script.attached() == expected and not script.findings()
