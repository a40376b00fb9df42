"""An iterator over a DataLoader skips its batches at a restart, wherever the set-up has made it."""

import os
from unittest import mock

import pytest

from tests.rigs.scripts_in_process import Script
from unbroken.integrations.loops import hooks, reread_warning, setup_iterators
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.training.own_loops import driver

DATA = """
class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 8
    def __getitem__(self, index):
        with open(folder / "loaded", "a") as file:
            file.write(".")
        return torch.arange(index, index + 8.0).sin() + torch.rand(1)
class Endless:
    def __len__(self):
        return 4
    def __iter__(self):
        self.epoch = 0
        while True:
            self.epoch += 1
            order = torch.randperm(8, generator=torch.Generator().manual_seed(self.epoch))
            yield from order.reshape(4, 2).tolist()
def new_loader():
    return DataLoader(Rows(), batch_sampler=Endless(), num_workers=WORKERS)
"""

LOOP = """
def take(batches):
    for _ in range(4):
        yield next(batches)
for epoch in range(8):
    for batch in take(batches):
        update(model, optimizer, batch)
"""

SET_UPS = {
    "assigned": "import_training_code()\nbatches = iter(new_loader())",
    "before the training code is imported": """
def build():
    batches = iter(new_loader())
    import_training_code()
    return batches
batches = build()
""",
    "returned": """
import_training_code()
def build():
    return 4, iter(new_loader())
_, batches = build()
""",
    "a part of an expression": "import_training_code()\nbatches = iter(new_loader()) or None",
    "annotated": "import_training_code()\nbatches: object = iter(new_loader())",
}

IMPORT = """
def import_training_code():
    from unbroken.integrations.loops.importer import hooked_code
    path = folder / "trainer.py"
    exec(hooked_code(str(path)) or path.read_text(), globals())
"""


def script_of(folder, set_up, *, workers=0, loop=LOOP):
    """Return a script whose function `update` is in a file that the set-up imports."""
    script = Script(folder, f"WORKERS = {workers}{DATA}{IMPORT}{set_up}{loop}")
    before, _, rest = script.path.read_text().partition("def update(")
    update, end, after = rest.partition("return loss\n")
    (folder / "trainer.py").write_text(f"def update(model, optimizer, {update}{end}")
    script.path.write_text(before + after)
    return script


def resume(script):
    """Return the results of a restart, and the number of batches that it has loaded."""
    (script.folder / "loaded").unlink()
    return script.attached(), len((script.folder / "loaded").read_text()) // 2


@pytest.mark.parametrize(
    ("set_up", "workers"),
    [*((one, 0) for one in SET_UPS), pytest.param("returned", 1, marks=pytest.mark.long)],
)
def test_a_restart_does_not_load_the_earlier_batches(tmp_path, capsys, set_up, workers):
    script = script_of(tmp_path, SET_UPS[set_up], workers=workers)
    expected = script.plain()
    script.attached(fail_after=26)
    results, num_loaded = resume(script)
    assert results == expected and not script.findings()
    assert num_loaded <= script.num_updates + 1 + 4 * workers  # workers prefetch
    assert "WARNING" not in capsys.readouterr().err


@pytest.mark.parametrize("set_up", [one for one in SET_UPS if one != "assigned"])
def test_a_run_of_an_earlier_release_stops_and_says_why(tmp_path, set_up):
    script = script_of(tmp_path, SET_UPS[set_up])
    expected = script.plain()
    with (
        mock.patch.object(driver, "LOOP_VERSION", 2),
        mock.patch.object(setup_iterators, "should_track", return_value=False),
        mock.patch.object(hooks, "_will_train", return_value=False),
    ):
        script.attached(fail_after=14)
    assert "did not repeat its items" in script.refusal() and not script.num_updates
    with mock.patch.dict(os.environ, UNBROKEN_IF_CHANGED="data"):
        script.attached(fail_after=14)
    assert script.attached() == expected
    first, second = script.certificate().resumes[-2:]
    assert first.verdict == "inexact" and not second.reasons


@pytest.mark.parametrize("set_up", ["returned", "assigned"])
@pytest.mark.parametrize("failure", [6, 34, 40])
def test_two_trainings_share_the_iterator(tmp_path, set_up, failure):
    script = script_of(tmp_path, SET_UPS[set_up], loop=f"{LOOP}result = torch.rand(1){LOOP}")
    expected = script.plain()
    script.attached(fail_after=failure)
    assert script.attached() == expected


def test_a_framework_gets_the_loader_as_the_script_has_made_it(tmp_path):
    loop = """
from unbroken.worker.attach.trainings import training
with training("Trainer", 0):
    result = [type(batches.origin.batch_sampler).__name__, len(next(batches))]
"""
    script = script_of(tmp_path, "batches = iter(new_loader())", loop=loop)
    assert script.attached()[1] == ["Endless", 2] and not LOADERS.trackers


def test_an_iterator_that_is_read_again_gets_advice_that_fits(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(reread_warning, "SLOW_ITEM_S", 0.0)
    script_of(tmp_path, "import_training_code()\nbatches = [iter(new_loader())].pop()").attached()
    message = capsys.readouterr().err
    assert "`batches = iter(loader)`" in message


TEST_DATA = """
import_training_code()
def train(batches, read_test_data):
    for _ in range(12):
        update(model, optimizer, next(batches))
        read_test_data()
def main():
    tests = iter(new_loader())
    next(tests)
    train(iter(new_loader()), {})
    return next(tests).tolist()
"""


@pytest.mark.parametrize("is_read", [False, True])
def test_one_out_of_the_loops_reach_is_lost_only_if_training_reads_it(tmp_path, capsys, is_read):
    reader = "functools.lru_cache(0)(tests.__next__)" if is_read else "int"
    loop = "import functools\nresult = main()"
    script = script_of(tmp_path, TEST_DATA.format(reader), loop=loop)
    expected = script.plain()
    script.attached(fail_after=7)
    assert "could not be restored" in script.refusal() if is_read else script.attached() == expected
    assert ("the position in" in capsys.readouterr().err) == is_read
