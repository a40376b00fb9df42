"""Stored runs of loops that have finished go on from their `/loader/sequel`.

One gets more epochs, and one more patience. `python -m tests.golden.test_finished_loop NAME` wrote
each folder.
"""

import contextlib
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.rigs.scripts_in_process import Script
from unbroken.same_training.settings import PATH

pytestmark = pytest.mark.filterwarnings("ignore::unbroken.EnvironmentChanged")

# Only integers count, so the results do not depend on the processor. The code after the loop reads
# `total`, but only a further epoch reads `last`.
EPOCHS = """
import sys
total, last = torch.zeros(2, dtype=torch.int64), torch.ones(2, dtype=torch.int64)
for epoch in range(int(sys.argv[2])):
    for batch in DataLoader(range(6), 2, shuffle=True):
        update(torch.zeros(2, 8))
        total, last = 2 * total + last, batch
result = total.tolist()
"""
# It also has the stored forms of spawned seeds, of files in memory and of a layer's last output.
PATIENCE = """
import io, sys
class Carry(torch.nn.Module):
    kept = None
    def forward(self, batch):
        self.kept = batch if self.kept is None else batch + 2 * self.kept
model[0].carry, seeds, dice = Carry(), np.random.SeedSequence(0), np.random.default_rng(0)
text, closed, waited, patience = io.StringIO(), io.BytesIO(), 0, int(sys.argv[2])
for epoch in range(9):
    for batch in DataLoader(range(6), 2, shuffle=True):
        update(torch.zeros(2, 8))
        model[0].carry(batch)
        print(seeds.spawn(1)[0].generate_state(1), dice.spawn(1)[0].integers(99), file=text)
    if epoch == 0:
        closed.close()
    waited += 1
    if waited >= patience:
        break
result = text.getvalue(), closed.closed, model[0].carry.kept.tolist()
"""
TEXTS = {"finished_loop": EPOCHS, "patient_loop": PATIENCE}


@pytest.mark.parametrize("name", TEXTS)
def test_it_trains_only_the_further_epochs(tmp_path, monkeypatch, name):
    monkeypatch.setattr("sys.argv", ["train.py", "--epochs", "4"])
    script = Script(tmp_path, TEXTS[name])
    shutil.copytree(Path(__file__).with_name(name), script.run)
    expected = script.plain()[1]
    assert script.attached()[1] == expected and script.num_updates == 6


if __name__ == "__main__":
    target = Path(__file__).with_name(sys.argv[1])
    sys.argv = ["train.py", "--epochs", "2"]
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        script = Script(Path(), TEXTS[target.name])
        script.attached(every=100)
        prune = [sys.executable, "-m", "unbroken", "prune", "run", "--keep", "1"]
        subprocess.run(prune, check=True)
        shutil.rmtree(target, ignore_errors=True)
        left_out = shutil.ignore_patterns(".*", "writer.json", "metrics.jsonl", "skipped")
        shutil.copytree(script.run, target, ignore=left_out)
        (target / PATH).parent.mkdir()
        shutil.copy(script.run / PATH, target / PATH)
