"""A finished loop that is launched with more epochs trains them, as one longer run would have."""

import sys

import pytest

from tests.rigs.scripts_in_process import Script

NESTED = """
loader = DataLoader(Noisy(12), 4, shuffle=True)
average, seen, best = torch.zeros(8), 0, None
for epoch in range(epochs):
    for batch in loader:
        seen += 1
        average.lerp_(batch.mean(0), 0.1)
        update(batch - average + 0.01 * seen)
    best = copy.deepcopy(model.state_dict()) if epoch == 1 else best
result = best
"""
FLAT = """
batches = itertools.cycle(torch.randn(7, 4, 8))
for step in range(1, 4 * epochs, 2):
    update(next(batches) + torch.randn(4, 8))
"""
OWN_RESUME = """
last, first = folder / "last.pt", 0
if last.exists():
    saved = torch.load(last)
    model.load_state_dict(saved["model"])
    first = saved["epoch"] + 1
for epoch in range(first, epochs):
    for _ in range(3):
        update(torch.randn(4, 8) + epoch)
    torch.save({"model": model.state_dict(), "epoch": epoch}, last)
"""
STOPS_EARLY = """
for epoch in range(epochs):
    update(torch.randn(4, 8))
    if epoch == 1:
        break
"""


PATIENT = """
waited, seen = 0, 0
for epoch in range(9):
    for batch in DataLoader(Noisy(8), 4, shuffle=True):
        seen += 1
        update(batch + 0.01 * seen)
    if epoch == 1:
        waited = 0
    else:
        waited += 1
        if waited >= epochs:
            print("No improvement")
            break
"""


@pytest.fixture
def finished(tmp_path, monkeypatch):
    def finished(text, every=100):
        """Return a script that has finished 2 epochs and now gets 4, and the result of 4."""
        script = Script(tmp_path, f"import sys\nepochs = int(sys.argv[2]){text}")
        monkeypatch.setattr("sys.argv", ["train.py", "--epochs", "4"])
        expected, num_updates = script.plain(), script.num_updates
        (tmp_path / "last.pt").unlink(missing_ok=True)
        sys.argv[2] = "2"
        script.attached(every=every)
        sys.argv[2] = "4"
        return script, expected, num_updates - script.num_updates

    return finished


@pytest.mark.parametrize(
    "text", [NESTED, FLAT, OWN_RESUME, PATIENT], ids=["nested", "flat", "own resume", "patience"]
)
@pytest.mark.parametrize("every", [1, 100])
def test_it_trains_only_the_further_epochs(finished, text, every):
    script, expected, num_left = finished(text, every)
    assert script.attached() == expected and script.num_updates == num_left > 0
    assert script.attached() == expected and script.num_updates == 0


def test_a_failure_in_the_first_further_step_loses_nothing(finished, capfd):
    script, expected, _ = finished(NESTED)
    assert script.attached(fail_after=1) is None
    assert "continues from step 6:\n  changed: --epochs" in capfd.readouterr().err
    assert script.attached() == expected


def test_a_loop_that_has_stopped_early_does_not_go_on(finished, capfd):
    script, expected, _ = finished(STOPS_EARLY)
    assert "--epochs" in script.refusal()
    assert "continues from step" not in capfd.readouterr().err
    assert script.allowing("settings") == expected and script.num_updates == 0


@pytest.mark.parametrize(
    "text",
    [
        PATIENT + "    optimizer.param_groups[0]['lr'] /= 2",
        PATIENT.replace(
            'print("No improvement")', "model.load_state_dict(small_model().state_dict())"
        ),
        PATIENT.replace("waited >= epochs", "waited >= 2"),
        PATIENT.replace("waited += 1", "epochs -= 1").replace("waited >= epochs", "0 >= epochs"),
    ],
    ids=["code follows", "other weights", "same patience", "counted down"],
)
def test_more_patience_is_refused_unless_the_next_epoch_would_follow(finished, text):
    script, _, _ = finished(text)
    assert "--epochs" in script.refusal()


@pytest.mark.parametrize("every", [1, 100])
def test_fewer_epochs_are_refused(finished, every):
    script, _, _ = finished(NESTED, every)
    sys.argv[2] = "1"
    assert "--epochs" in script.refusal()


def test_a_launch_that_continues_the_second_training_does_not_call_the_first_the_end(
    tmp_path, capfd
):
    loop = "for step in range(6):\n    update(torch.randn(4, 8))\n"
    script = Script(tmp_path, loop + loop)
    expected = script.plain()
    assert script.attached(fail_after=10, every=1) is None
    assert script.attached() == expected and "nothing is left" not in capfd.readouterr().err
