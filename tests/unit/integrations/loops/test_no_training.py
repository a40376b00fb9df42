"""A script that trains nothing runs attached as it does plainly."""

import pytest

from tests.rigs.scripts_in_process import Script
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.setup_iterators import keep_tracking

SCRIPTS = {
    "an evaluation": """
batches, result = iter(DataLoader(Noisy(12), 4, shuffle=True)), []
with torch.no_grad():
    for batch in itertools.chain([next(batches)], batches):
        result.append(model(batch).sum())
result.append(torch.rand(1))
""",
    "a training program that is told to evaluate": """
loader = DataLoader(Noisy(12), 4, shuffle=True)
def train():
    for batch in loader:
        update(batch)
batches = iter(loader)
result = [model(batch).sum().item() for batch in batches], torch.rand(1)
""",
    "a preparation of data": """
result, rows = [], iter(range(20))
while (row := next(rows, None)) is not None:
    try:
        result.append(random.random() / (row % 5))
    except ZeroDivisionError:
        continue
""",
}


@pytest.fixture(autouse=True)
def end_of_process():
    """Without a training, only the end of the process stops the tracking of a set-up's loaders."""
    yield
    keep_tracking()
    LOADERS.remove()


@pytest.mark.parametrize("name", SCRIPTS)
def test_it_gets_the_plain_results_and_no_run(tmp_path, capsys, name):
    script = Script(tmp_path, SCRIPTS[name])
    assert script.attached() == script.plain()
    assert not script.run.exists() and not capsys.readouterr().err
