"""A loop with state that cannot be seen or saved is refused or reported, and is never resumed in
silence (I24).
"""

import os

import pytest

from tests.rigs.scripts_in_process import Script
from unbroken.cli.certify import answer
from unbroken.core.errors import Refused, StepLost
from unbroken.training.session import decision

LOOP = "\nfor step in range(15):\n    update(torch.randn(4, 8) + hidden)"
LOOP_WITH_LOSS = LOOP.replace("update(", "loss = update(")

# The set-up, the value that goes into each batch, and the name that the first snapshot must give,
# if it can know one.
HIDDEN = {
    "counter in a file": (
        "path = folder / 'count'; path.touch()",
        "path.write_text(path.read_text() + 'x')",
        "",
    ),
    "counter in the environment": (
        # A variable that the script names as such would be saved.
        "import os; NAME = 'hidden'.upper(); os.environ[NAME] = ''",
        "len(os.environ.__setitem__(NAME, os.environ[NAME] + 'x') or os.environ[NAME])",
        "",
    ),
    "cache in C": (
        "import functools; cached = functools.cache(torch.rand)",
        "cached(1 + step % 2)[0]",
        "",
    ),
    "running hash": (
        "import hashlib; running = hashlib.md5()",
        "(running.update(b'x') or running.digest()[0])",
        "running",
    ),
    "database": (
        "import sqlite3; base = sqlite3.connect(':memory:'); base.execute('create table t (x)')",
        "base.execute('insert into t values (1)').lastrowid",
        "base",
    ),
    "memory map": (
        "cells = np.memmap(folder / 'cells', mode='w+', shape=1)",
        "int(cells.__iadd__(1)[0])",
        "cells",
    ),
    "queue of a thread": (
        "import queue; ready = queue.SimpleQueue(); [ready.put(n) for n in range(20)]",
        "ready.get()",
        "ready",
    ),
    "pipe to another process": (
        "import multiprocessing; ours, theirs = multiprocessing.Pipe(); "
        "[theirs.send(n) for n in range(20)]",
        "ours.recv()",
        "ours",
    ),
    "lines of a text file": (
        "(folder / 'lines').write_text('\\n'.join(map(str, range(20)))); lines = open(folder / "
        "'lines')",
        "int(next(lines))",
        "lines",
    ),
    "bound iterator": ("advance = itertools.count().__next__", "advance()", "advance.__self__"),
    "generator that is made in the loop": (
        "numbers = None",
        "next(numbers := numbers or (n for n in range(20)))",
        "numbers",
    ),
}


def script_with(folder, case):
    setup, value, _ = HIDDEN[case]
    return Script(folder, setup + LOOP.replace("hidden", value))


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch):
    monkeypatch.setitem(os.environ, "hidden".upper(), "")


@pytest.mark.filterwarnings(
    "ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"
)
@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("fail_after", [8, 7], ids=["a step is repeated", "no step is repeated"])
@pytest.mark.parametrize("case", HIDDEN)
def test_I38_hidden_state_that_changes_the_result_stops_the_resume(
    tmp_path, capsys, case, fail_after
):
    script, name = script_with(tmp_path, case), HIDDEN[case][2]
    script.attached(fail_after)
    assert "WARNING" not in capsys.readouterr().err
    assert not name or f"Snapshots leave out {name}" in script.notes()
    assert "was recomputed with a different" in script.refusal()
    assert script.allowing("lost") is not None
    said = capsys.readouterr().err
    assert not name or f"A possible cause: {name} could not be restored" in said
    assert script.verdict() == "inexact" and "WARNING" in said


@pytest.mark.filterwarnings(
    "ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"
)
@pytest.mark.parametrize(
    "handle", ["open(folder / 'table', 'w+')", "__import__('queue').SimpleQueue()"]
)
def test_I34_a_handle_that_training_never_reads_is_only_a_suspicion(tmp_path, capsys, handle):
    script = Script(tmp_path, f"table = {handle}" + LOOP_WITH_LOSS.replace("hidden", "bool(table)"))
    expected = script.plain()
    script.attached(fail_after=8)
    assert script.attached() == expected
    assert "WARNING" not in capsys.readouterr().err
    certificate = script.certificate()
    assert certificate.grade == "sequence" and certificate.resumes[0].compared
    assert answer(certificate).endswith("step 6 is not verified: table could not be restored.")


def test_I34_a_resume_that_repeats_its_step_is_verified(tmp_path):
    script = Script(tmp_path, LOOP_WITH_LOSS.replace("hidden", "1"))
    script.attached(fail_after=8)
    script.attached()
    assert answer(script.certificate()).endswith("The resume from step 6 is verified.")


def test_I34_an_edit_that_leaves_the_steps_equal_is_not_inexact(tmp_path):
    script = Script(tmp_path, LOOP.replace("hidden", "1"))
    script.attached(fail_after=8)
    script.write(LOOP.replace("hidden", "(2 - 1)"))
    script.attached()
    (resume,) = script.certificate().resumes
    assert (resume.verdict, resume.reasons) == (
        "not verified",
        ["train.py has changed since step 6"],
    )


def test_a_new_optimizer_with_a_hook_is_named(tmp_path, capsys):
    text = """
        for step in range(15):
            if step == 4:
                optimizer = torch.optim.Adam(model.parameters())
                optimizer.register_step_pre_hook(lambda *_: None)
            update(torch.randn(4, 8))
    """
    script = Script(tmp_path, text)
    script.attached(fail_after=8)
    assert "WARNING: optimizer cannot be saved, so a restart would stop" in capsys.readouterr().err
    assert "optimizer could not be restored" in script.refusal() and not script.num_updates


@pytest.mark.parametrize("value", ["copy.copy", "lambda row, by=step: -by * row"])
def test_I38_a_transform_that_the_script_has_replaced_stops_the_resume(tmp_path, value):
    text = f"""
        class Rows(torch.utils.data.Dataset):
            def __init__(self):
                self.rows, self.transform = torch.randn(20, 8), lambda row: row
            def __len__(self):
                return 20
            def __getitem__(self, index):
                return self.transform(self.rows[index]) if index < 4 else self.rows[index]
        loader, step = DataLoader(Rows(), 4), 0
        for epoch in range(3):
            for batch in loader:
                update(batch)
                step += 1
                if step == 2:
                    loader.dataset.transform = {value}
    """
    script = Script(tmp_path, text)
    script.attached(fail_after=8)
    assert "Rows.transform could not be restored" in script.refusal() and not script.num_updates


REPLACING = """
for step in range(30):
    if step == {at}:
        optimizer = torch.optim.Adam(model.parameters())
        optimizer.register_step_pre_hook(lambda *_: None)
    update(torch.randn(4, 8))
"""


@pytest.fixture
def restarts(monkeypatch):
    """The test starts the script again, as a launcher would."""
    monkeypatch.setattr(decision, "can_start_again", lambda context: True)


def test_I38_a_restart_goes_back_to_before_a_loss(tmp_path, restarts):
    script = Script(tmp_path, REPLACING.format(at=10))
    expected = script.plain()
    script.attached(fail_after=14)
    with pytest.raises(StepLost, match=r"optimizer could not be restored.*back to step 9"):
        script.attached()
    assert script.attached() == expected and script.num_updates == 21
    assert script.certificate().grade == "sequence"


def test_I38_a_restart_stops_if_all_recent_checkpoints_have_the_loss(tmp_path, restarts):
    script = Script(tmp_path, REPLACING.format(at=4))
    script.attached(fail_after=26)
    assert "optimizer could not be restored" in script.refusal() and not script.num_updates


def test_a_script_that_always_fails_after_a_loss_does_not_go_back_for_ever(tmp_path, restarts):
    script = Script(tmp_path, REPLACING.format(at=10) + "    assert step < 13")
    with pytest.raises(Refused, match="optimizer could not be restored"):
        script.until_done(StepLost, AssertionError, most=9)


def test_I38_a_step_that_differs_by_itself_goes_on_at_the_second_start(tmp_path):
    script = Script(tmp_path, LOOP_WITH_LOSS.replace("hidden", "random.SystemRandom().random()"))
    script.attached(fail_after=8)
    assert "Another start from step 6" in script.refusal()
    assert script.attached(fail_after=5) is None
    assert script.attached() is not None, "noise is remembered"
    assert script.certificate().grade == "inexact"


def test_I38_a_repaired_script_resumes_exactly_after_any_number_of_stops(tmp_path):
    script = Script(tmp_path, LOOP_WITH_LOSS.replace("hidden", "len(list(folder.glob('*.on')))"))
    expected = script.plain()
    script.attached(fail_after=8)
    (tmp_path / "fault.on").touch()
    assert "Another start" in script.refusal()
    assert "Two starts have had the same result" in script.refusal()
    (tmp_path / "fault.on").unlink()
    assert script.attached() == expected
    assert [resume.verdict for resume in script.certificate().resumes] == ["verified"]


def test_a_list_of_native_objects_is_named_once(tmp_path):
    text = """
        import hashlib
        results = {}
        for step in range(15):
            results["images"] = [hashlib.md5() for _ in range(100)]
            results["pair"] = [step, hashlib.md5()]
            update(torch.randn(4, 8))
    """
    script = Script(tmp_path, text)
    script.attached(fail_after=8)
    assert "leave out results['images'], results['pair'][1], so" in script.notes()
    script.attached()
    (resume,) = script.certificate().resumes
    assert resume.verdict == "not verified"
    assert "results['images'][" not in str(resume.reasons)


DIFFERENCES = {
    "batch": (
        "for batch in DataLoader(Noisy(60), 4, collate_fn=lambda rows: torch.stack(rows) + (step "
        "== 6) * data()):\n    update(batch)"
    ),
    "state of the random generators": "while step < 15:\n    update(batch), torch.rand(data())",
    "state of the model or optimizer": "while step < 15:\n    update(batch + data())",
    "value of batch": "while step < 15:\n    update(batch)\n    batch = batch + data()",
}


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("part", DIFFERENCES)
def test_a_data_file_that_has_changed_is_reported_by_what_it_changes_first(tmp_path, capsys, part):
    setup = (
        "step, batch = 0, torch.randn(4, 8)\ndata = lambda: int((folder / 'data').read_text())\n"
    )
    script = Script(tmp_path, setup + DIFFERENCES[part] + "\n    step += 1")
    (tmp_path / "data").write_text("1")
    script.attached(fail_after=8)
    (tmp_path / "data").write_text("2")
    script.allowing("data,lost")
    assert f"step 7 was recomputed with a different {part}." in capsys.readouterr().err
    assert script.certificate().grade == "inexact"


def test_an_edited_script_continues_and_its_report_names_the_edit(tmp_path):
    script = Script(tmp_path, LOOP.replace("hidden", "1"))
    script.attached(fail_after=8)
    script.write("# A comment is no edit.\n" + LOOP.replace("hidden", "1"))
    assert script.attached(fail_after=2) is None
    assert "has changed" not in script.notes()
    script.write(LOOP.replace("hidden", "2"))
    assert script.allowing("edits") is not None and script.num_updates == 9
    assert "train.py has changed since step 6" in script.notes()
    assert script.certificate().grade == "inexact"


@pytest.mark.long
def test_a_restart_that_takes_another_way_is_refused(tmp_path):
    text = """
        for epoch in range(3):
            if not (folder / "skip").exists():
                for step in range(5):
                    update(torch.randn(4, 8))
    """
    script = Script(tmp_path, text)
    script.attached(fail_after=8)
    (tmp_path / "skip").touch()
    with pytest.raises(Refused, match="did not reach the loop in which step 6 was saved"):
        script.attached()
    (tmp_path / "skip").unlink()
    assert script.attached() == script.plain(), "nothing was lost"


@pytest.mark.long
def test_an_error_loses_no_finished_step(tmp_path, capsys):
    script = Script(tmp_path, "for step in range(15):\n    tick()\n    update(torch.randn(4, 8))")
    expected = script.plain()
    script.attached(fail_after=2 * 7 + 1, every=100)
    assert script.attached(every=100) == expected and script.num_updates == 2 * 8
    assert "WARNING" not in capsys.readouterr().err and script.certificate().grade == "sequence"


SOBOL = "from scipy.stats import qmc\npoints = qmc.Sobol(1, seed=0)"
SOBOL_LOOP = LOOP.replace("hidden", "points.random(1).item()")


@pytest.mark.parametrize("tick", [6, 7])
def test_a_librarys_object_that_counts_is_restored(tmp_path, capsys, tick):
    script = Script(tmp_path, SOBOL + SOBOL_LOOP)
    expected = script.plain()
    script.attached(fail_after=tick)
    assert script.attached() == expected
    assert "WARNING" not in capsys.readouterr().err
    assert not script.findings()


def test_a_counter_beside_something_opaque_is_named(tmp_path, capsys):
    script = Script(tmp_path, SOBOL + "\npoints.handle = object()" + SOBOL_LOOP)
    script.attached(fail_after=7)
    assert "WARNING" not in capsys.readouterr().err
    refusal = script.refusal()
    assert "step 7 was recomputed with a different loss" in refusal
    assert "A possible cause: points.num_generated could not be given" in refusal


@pytest.mark.filterwarnings(
    "ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"
)
def test_the_queue_and_the_file_of_a_logger_are_no_hidden_state(tmp_path, capsys):
    setup = (
        "import queue\nclass FileLogger: pass\nlog = FileLogger()\n"
        "log.waiting = queue.SimpleQueue(); log.file = open(folder / 'log', 'a+')"
    )
    script = Script(tmp_path, setup + LOOP.replace("hidden", "log.waiting.qsize()"))
    script.attached(8)
    assert script.attached() is not None
    assert "WARNING" not in capsys.readouterr().err
    assert not script.findings()
