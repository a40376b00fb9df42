"""State that the loop's variables do not show, and the way out when a restore causes an error."""

import pytest

import unbroken
from tests.rigs.attached import UNMODIFIED, Job

pytestmark = [pytest.mark.long, pytest.mark.warm]

BOUND = UNMODIFIED / "loops" / "bound_to_process.py"


def weights(job):
    return (job.folder / "weights").read_text()


def killed(folder, kind):
    skipping = {"UNBROKEN_SKIP_BAD_STEPS": "5"}
    return Job(folder, ["python", BOUND, kind], attach=["--loops"], kills="step:11:0", env=skipping)


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    return weights(Job(tmp_path_factory.mktemp("plain"), ["python", BOUND, "object"]).finish())


@pytest.mark.parametrize("kind", ["object", "number"])
def test_the_last_message_has_a_command_that_continues_with_restarts(tmp_path, expected, kind):
    job = killed(tmp_path, kind).finish(5)
    assert "The restore has probably caused this error" in job.errors
    assert not any(text in job.errors for text in ("Fix the error", "Skipping", "leave out"))
    (command,) = (line for line in job.errors.splitlines() if " unbroken run --attach" in line)
    saved = (tmp_path / "last.pt").read_bytes()

    Job(tmp_path, ["sh", "-c", command.partition("--resume")[0]], name="anew").finish(4)
    assert (tmp_path / "last.pt").read_bytes() == saved

    again = Job(tmp_path, ["sh", "-c", command], kills="step:9:0", name="again").finish()
    assert weights(again) == expected and again.outcome["restarts"] == 1


@pytest.mark.parametrize("hook", ["powersgd", "own", "local"])
def test_a_communication_hook_keeps_its_state(tmp_path, hook):
    script = UNMODIFIED / "loops" / "compressed_gradients.py"
    command = ["torchrun", "--standalone", "--nproc-per-node", 3, script, hook]
    job = Job(tmp_path / "job", command, attach=["--loops"], kills="step:11:1").finish()
    assert weights(job) == weights(Job(tmp_path / "plain", command).finish())
    assert job.outcome["restarts"] == 1 and job.steps().count(1) == 1
    warnings = [line for line in job.errors.splitlines() if "WARNING" in line]
    # Under local SGD the ranks' weights do differ, which a snapshot between two averages shows.
    assert all(hook == "local" and "rank saves its own" in line for line in warnings), warnings


@pytest.mark.parametrize(("state", "files"), [("seen", []), ("hidden", ["out/log.txt"])])
def test_check_goes_through_epochs_compares_the_files_and_puts_them_back(tmp_path, state, files):
    (work := tmp_path / "work").mkdir()
    (work / "last.pt").write_text("of an earlier job")
    script = UNMODIFIED / "loops" / "validating.py"
    command = ["unbroken", "check", "--json", "--attach", "run", "--loops", script, state]
    result = Job(tmp_path, command, cwd=work).finish(len(files)).outcome
    assert result["files"] == [str(work / name) for name in files] and result["step"] is None
    assert result["crossed"] == ["epoch", "evaluation", "save"]
    assert {path.name: path.read_text() for path in work.iterdir()} == {
        "last.pt": "of an earlier job"
    }


LEAVES_OUT = UNMODIFIED / "loops" / "leaves_out_a_batch.py"
THREE_RANKS = ["torchrun", "--standalone", "--nproc-per-node", 3]


def with_left_out_batch(folder, lose_at_most, **consent):
    folder.mkdir()
    (folder / "fault").touch()
    env = {"UNBROKEN_LOSE_AT_MOST": lose_at_most, "UNBROKEN_HANG_TIMEOUT": "5s"}
    return Job(folder, [*THREE_RANKS, LEAVES_OUT], attach=["--loops"], env=env | consent).finish()


@pytest.mark.deadline
def test_ranks_at_different_batches_go_back_to_before_they_parted(tmp_path):
    job = with_left_out_batch(tmp_path / "job", "4 steps")
    assert "rank 1 has left out 1 batch" in job.errors and "from step 12" in job.errors
    assert weights(job) == weights(Job(tmp_path / "plain", [*THREE_RANKS, LEAVES_OUT]).finish())
    assert unbroken.open(job.run).certify().grade != "inexact"


@pytest.mark.deadline
def test_without_a_checkpoint_from_before_that_the_other_ranks_may_catch_up(tmp_path):
    job = with_left_out_batch(tmp_path / "job", "1 step", UNBROKEN_IF_CHANGED="data")
    assert "rank 1 has left out 1 batch, and no recent checkpoint" in job.errors
    assert unbroken.open(job.run).certify().grade == "inexact"
