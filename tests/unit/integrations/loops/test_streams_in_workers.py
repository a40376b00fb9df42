"""Streams resume exactly in persistent workers, which keep their copy from epoch to epoch."""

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
