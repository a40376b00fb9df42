"""A stored run whose loader is read through a library's object, which has renewed its pass.

Its loop has built a new optimizer, and its `/layout` is one JSON text.
`python -m tests.golden.test_held_pass` wrote held_pass.
"""

import shutil
from pathlib import Path

import pytest

from tests.rigs.scripts_in_process import Script, write_golden_run

RUN = Path(__file__).with_name("held_pass")

pytestmark = pytest.mark.filterwarnings("ignore::unbroken.EnvironmentChanged")

# `exec` hides the class from the hooks. Only integers count, so the processor does not matter.
TEXT = """
exec('''
class Endless:
    def __init__(self, loader):
        self.loader, self.batches = loader, iter(())
    def __next__(self):
        if (batch := next(self.batches, None)) is None:
            self.batches = iter(self.loader)
        return next(self.batches) if batch is None else batch
''')
batches, result = Endless(DataLoader(range(12), 3, shuffle=True)), []
for step in range(11):
    if step == 2:
        optimizer = torch.optim.Adam(model.parameters())
    update(torch.zeros(2, 8))
    result.append([next(batches).tolist(), int(optimizer.state[model[0].bias]["step"])])
"""


def test_it_resumes_with_the_same_samples(tmp_path):
    script = Script(tmp_path, TEXT)
    shutil.copytree(RUN, script.run)
    expected = script.plain()[1]
    assert script.attached()[1] == expected and script.num_updates == 5


if __name__ == "__main__":
    write_golden_run(TEXT, RUN, fail_after=7)
