"""A repeat destroys nothing (I27), and the keeping does no harm."""

import errno
import gzip
import mmap
import os
import shutil
import tempfile
import time
import uuid
from pathlib import Path

import pytest

from tests.rigs.recorded import append, files, natively
from tests.rigs.refusals import lifted
from unbroken.core.errors import Refused
from unbroken.core.ports import SystemClock
from unbroken.store.logs.lease import WriterLease, own_writer
from unbroken.worker.attached_link import HandedOver
from unbroken.worker.job_files import comparison, keeper, versions
from unbroken.worker.job_files.unfinished import UnfinishedWrites


def named(job):
    """Return the contents of the kept files whose path a message gives."""
    said = "\n".join(job.said)
    return {data for path, data in files(job.run).items() if path in said}


@pytest.fixture
def large(monkeypatch):
    """All files count as checkpoints that are too large to copy."""
    for module in (versions, keeper, comparison):
        monkeypatch.setattr(module, "SMALL_BYTES", 0)
    monkeypatch.setattr(versions, "_reflink", lambda *_: False)


@pytest.fixture(params=["small", "large"])
def any_size(request):
    if request.param == "large":
        request.getfixturevalue("large")


def clears_and_trains(job, first, last, out="out", **how):
    with job.start(**how):
        natively(job, shutil.rmtree, out, True)
        os.makedirs(out)
        append(f"{out}/rows", "header")
        job.train(first)
        for step in job.steps(last):
            append(f"{out}/rows", step)
            Path(out, f"model-{step}").write_text(f"weights {step}")
            natively(job, Path(out, f"native-{step}").write_text, f"plot {step}")


def after_steps(last, out="out"):
    steps = range(1, last + 1)
    return (
        {f"{out}/rows": "".join(f"{row}\n" for row in ("header", *steps)).encode()}
        | {f"{out}/model-{step}": b"weights %d" % step for step in steps}
        | {f"{out}/native-{step}": b"plot %d" % step for step in steps}
    )


@pytest.mark.parametrize("how", [{}, {"node": "spare"}, {"launch": "second"}], ids=str)
def test_I27_what_a_child_removes_is_put_back_and_no_link_remains(job, any_size, how):
    clears_and_trains(job, 0, 3)
    clears_and_trains(job, 2, 4, **how)
    assert files() == after_steps(4)
    assert {os.stat(path).st_nlink for path in files()} == {1}
    assert not files(job.run / ".launch/kept")


def test_outputs_on_another_file_system_are_linked_there(job, large, monkeypatch):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        monkeypatch.chdir(folder)
        clears_and_trains(job, 0, 3)
        inode = os.stat("out/model-1").st_ino
        clears_and_trains(job, 2, 4)
        assert (files(), os.listdir()) == (after_steps(4), ["out"])
        assert os.stat("out/model-1").st_ino == inode


def test_what_a_person_has_deleted_stays_deleted(job, any_size):
    clears_and_trains(job, 0, 3)
    os.remove("out/model-1")
    clears_and_trains(job, 3, 4)
    assert after_steps(4).keys() - files().keys() == {"out/model-1"}


def test_another_jobs_files_stay_as_that_job_leaves_them(job, any_size):
    clears_and_trains(job, 0, 2)
    os.mkdir("other")
    for name in ("step-1.pt", "last.pt", "log"):
        Path("other", name).write_text("old")
    with job.start():
        natively(job, os.rename, "other/step-1.pt", "other/step-2.pt")
        natively(job, Path("other/last.pt").write_text, "new")
        natively(job, Path("other/log").write_text, "")
        job.train(2)
    assert files("other") == {"other/step-2.pt": b"old", "other/last.pt": b"new", "other/log": b""}
    assert "step-1" not in "".join(job.said)


def test_putting_back_keeps_the_newer_bytes_where_only_the_owner_can_read_them(job):
    for first, text in ((0, "initial"), (1, "newer")):
        with job.start():
            natively(job, Path("best").write_text, text)
            job.train(first)
            for _ in job.steps(1):
                Path("best").write_text("trained")
    assert files() == {"best": b"trained"} and named(job) == {b"newer"}
    (folder,) = (job.run / ".launch/kept").iterdir()
    assert folder.stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("opener", [open, gzip.open])
def test_a_binary_stream_goes_on_after_its_old_bytes(job, opener):
    for first, last in ((0, 2), (2, 4)):
        with job.start(), opener("stream", "wb") as file:
            job.train(first)
            for step in job.steps(last):
                file.write(b"%d\n" % step)
    with opener("stream", "rb") as file:
        assert file.read().split() == [b"1", b"2", b"3", b"4"]


def fail_with(number):
    def fail(*_, **__):
        raise OSError(number, os.strerror(number))

    return fail


def test_a_full_disk_does_not_prevent_the_restart(job, monkeypatch):
    clears_and_trains(job, 0, 3)
    monkeypatch.setattr(shutil, "copyfile", fail_with(errno.ENOSPC))
    monkeypatch.setattr(versions, "encoded", fail_with(errno.ENOSPC))
    clears_and_trains(job, 2, 4)
    assert files() == after_steps(4)


def test_a_childs_file_that_the_repeated_set_up_removes_is_put_back(job):
    for first, last in ((0, 3), (3, 4)):
        with job.start():
            os.makedirs("out", exist_ok=True)
            for old in Path("out").glob("*"):
                os.remove(old)
            Path("out/config.json").write_text("{}")
            job.train(first)
            for step in job.steps(last):
                natively(job, append, "out/echo.txt", step)
    assert Path("out/echo.txt").read_text().split() == ["1", "2", "3", "4"]


def test_without_hard_links_small_files_are_copied(job, monkeypatch):
    monkeypatch.setattr(os, "link", fail_with(errno.EPERM))
    clears_and_trains(job, 0, 3)
    clears_and_trains(job, 2, 4)
    assert files() == after_steps(4)


def test_without_hard_links_large_files_are_copied(job, large, monkeypatch):
    monkeypatch.setattr(os, "link", fail_with(errno.EPERM))
    clears_and_trains(job, 0, 3)
    clears_and_trains(job, 2, 4)
    assert files() == after_steps(4)


def test_a_restart_whose_backup_cannot_be_made_stops_before_the_set_up(job, large, monkeypatch):
    monkeypatch.setattr(os, "link", fail_with(errno.EPERM))
    monkeypatch.setattr(versions, "spare_bytes", lambda _: 0)
    clears_and_trains(job, 0, 3)
    before = files()
    for _ in range(2):
        with pytest.raises(Refused, match=r"cannot be kept.*overwritten"):
            clears_and_trains(job, 2, 4)
    assert files() == before

    monkeypatch.setenv("UNBROKEN_IF_CHANGED", "overwritten")
    with job.start(launch="second"):
        job.train(2)
        assert list(job.steps(4)) == [3, 4]


def folds(job, firsts, last, *, use, write=Path.write_text, **how):
    """Each fold saves under one name, and then uses that file."""
    with job.start(**how):
        for fold, first in enumerate(firsts):
            job.train(first)
            for step in job.steps(last if fold == len(firsts) - 1 else 2):
                write(Path("best"), f"fold {fold} step {step}")
            if job.step == 2:
                job.finish()
                use(job, f"model-{fold}")


def copy_and_remove(job, name):
    Path(name).write_text(Path("best").read_text())
    os.remove("best")


USES = {
    "copy": lambda job, name: shutil.copy("best", name),
    "rename": lambda job, name: os.rename("best", name),
    "mv": lambda job, name: natively(job, os.rename, "best", name),
    "remove": copy_and_remove,
}


@pytest.mark.matrix(quick=4)
@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("how", [{}, {"launch": "second"}], ids=str)
def test_the_code_after_a_finished_training_sees_that_trainings_files(job, any_size, use, how):
    folds(job, (0, 0, 0), 1, use=USES[use])
    folds(job, (2, 2, 1), 1, use=USES[use], **how)
    assert files()["best"] == b"fold 2 step 1"
    folds(job, (2, 2, 1), 2, use=USES[use], **how)
    assert [files()[f"model-{n}"] for n in range(3)] == [b"fold %d step 2" % n for n in range(3)]
    assert not named(job)


@pytest.mark.parametrize("how", [{}, {"launch": "second"}], ids=str)
def test_the_code_after_a_finished_training_sees_what_its_own_set_up_has_written(
    job, how, monkeypatch
):
    def find_after_long_set_up(files, skipped, since_s=0.0):
        found = find(files, skipped, since_s)
        return {path: found[path] for path in found if not (since_s and path.endswith("split"))}

    find = keeper.KnownFiles.find
    monkeypatch.setattr(keeper.KnownFiles, "find", find_after_long_set_up)

    def run(firsts, last, **how):
        with job.start(**how):
            for fold, first in enumerate(firsts):
                Path("split").write_bytes(b"of fold %d" % fold)
                Path("best").write_bytes(b"untrained")
                job.train(first)
                for _ in job.steps(last if fold == 2 else 2):
                    Path("best").write_bytes(b", trained %d" % fold)
                if job.step == 2:
                    job.finish()
                    seen.append(Path("split").read_bytes() + Path("best").read_bytes())

    seen = []
    run((0, 0, 0), 1)
    run((2, 2, 1), 2, **how)
    assert seen == [b"of fold %d, trained %d" % (fold, fold) for fold in (0, 1, 0, 1, 2)]
    assert files() == {"split": b"of fold 2", "best": b", trained 2"} and not named(job)


def test_a_version_that_could_not_be_kept_stops_the_job_before_it_is_used(job, large, monkeypatch):
    monkeypatch.setattr(keeper, "spare_bytes", lambda _: 0)
    folds(job, (0, 0), 1, use=USES["copy"])
    before = files()
    with pytest.raises(Refused, match=r"overwritten .*best") as refusal:
        folds(job, (2, 1), 2, use=USES["copy"])
    assert files() == before

    with lifted(refusal.value):
        folds(job, (2, 1), 2, use=lambda *_: None, launch="second")
    assert files() == before | {"best": b"fold 1 step 2"}


def test_a_finished_trainings_checkpoints_hold_no_space_once_they_are_deleted(job, large):
    with job.start():
        job.train()
        Path("rotated").write_text("weights")
        Path("left").write_text("weights")
        job.finish()
        os.remove("rotated")
        job.train()
        assert b"weights" not in natively(job, files, job.run).values()


def test_a_set_up_reads_the_first_version_of_a_file_that_the_job_has_rewritten(job):
    Path("teacher.pt").write_text("first")
    for first in (0, 1):
        with job.start():
            assert Path("teacher.pt").read_text() == "first"
            job.train(first)
            for step in job.steps(first + 1):
                Path("teacher.pt").write_text(str(step))
    assert files() == {"teacher.pt": b"2"}


def test_a_hidden_file_is_kept_when_training_replaces_it(job):
    for first in (0, 1):
        with job.start():
            assert not os.path.exists("labels.json")
            job.train(first)
            for step in job.steps(first + 1):
                Path("labels.json").write_text(f"label {step}")
    assert named(job) == {b"label 1"}


def rotates(step):
    Path(f"{step}.pt").write_text("weights")
    if step > 1:
        os.remove(f"{step - 1}.pt")


def rotates_folders(step):
    assert not os.path.exists(f"step-{step}") and not list(Path().glob(f"step-{step}/*"))
    os.makedirs("partial/inner")
    Path("partial/inner/weights").write_text("weights")
    os.rename("partial", f"step-{step}")
    assert os.listdir(f"step-{step}") == ["inner"]
    if step > 2:
        shutil.rmtree(f"step-{step - 2}")


def marks_a_complete_save(step):
    os.mkdir("partial")
    Path("partial/weights").write_text("weights")
    os.rename("partial", f"step-{step}")
    os.makedirs(f"epoch-{step}/inner")
    for marker in (Path(f"step-{step}/done"), Path(f"epoch-{step}/inner/done")):
        assert not marker.is_file() and marker not in marker.parent.iterdir()
        marker.touch()
        assert marker.is_file() and marker in marker.parent.iterdir()


def creates_exclusively(step):
    os.mkdir(f"empty-{step}")
    with open(f"{step}.pt", "x") as file:
        file.write("weights")
    os.link(f"{step}.pt", f"hard-{step}")
    os.symlink(f"{step}.pt", f"soft-{step}")


def consumes_input(step):
    os.rename(f"input-{step}", f"used-{step}")


@pytest.mark.parametrize(
    "act", [rotates, rotates_folders, marks_a_complete_save, creates_exclusively, consumes_input]
)
def test_a_repeated_step_succeeds_at_what_its_first_attempt_did(job, act, monkeypatch):
    for folder in ("plain", "../attached"):
        os.mkdir(folder)
        monkeypatch.chdir(folder)
        for step in range(1, 6):
            Path(f"input-{step}").touch()
            if folder == "plain":
                act(step)
        if folder == "plain":
            expected = files()
    for first, last in ((0, 4), (2, 5)):
        with job.start():
            job.train(first)
            for step in job.steps(last):
                act(step)
                with pytest.raises(FileNotFoundError):
                    os.remove("STOP")
    assert files() == expected


@pytest.mark.parametrize(
    "name", [name for name in ("uuid1", "uuid4", "uuid7") if name in dir(uuid)]
)
def test_only_a_uuid_that_names_an_output_is_drawn_again(job, name):
    draws = []
    for _ in range(2):
        with job.start():
            draws.append((getattr(uuid, name)().hex[: 8 if name == "uuid4" else 32], uuid.uuid4()))
            job.train()
            Path(f"{draws[-1][0]}.pt").touch()
    assert draws[0][0] == draws[1][0] and draws[0][1] != draws[1][1]


@pytest.mark.parametrize(
    ("pattern", "edit"),
    [
        ("%Y%m%d%H%M", lambda text: text[:-1]),  # as in LAVIS
        ("%Y%m%d%H%M", lambda text: text[2:]),
        ("%d.%m.%Y %H:%M", lambda text: text.replace(" ", "_").replace(":", "")),
        ("%b %d %H:%M", lambda text: text.lower().replace(" ", "-")),
        ("%Y%m%dT%H%M", str),
    ],
)
def test_a_time_that_names_an_output_is_repeated_after_an_edit_and_no_other(job, pattern, edit):
    signed = []
    for day in (0, 1):
        now = time.gmtime(1_800_000_000 + 90_000 * day)
        with job.start():
            signed.append(time.strftime("%Y%m%dT%H%M%SZ", now))  # as for a request to S3
            os.makedirs(f"out/{edit(time.strftime(pattern, now))}", exist_ok=True)
            job.train()
    assert len(os.listdir("out")) == 1 and signed[0] != signed[1]


def test_older_results_that_the_first_set_up_has_moved_away_are_kept(job):
    os.mkdir("out")
    Path("out/model").write_text("last week's")
    for path in ("out/model", "out"):
        os.utime(path, (1, 1))
    for first in (0, 1):
        with job.start():
            natively(job, shutil.rmtree, "out.old", True)
            natively(job, os.rename, "out", "out.old")
            os.mkdir("out")
            job.train(first)
            for _ in job.steps(1):
                Path("out/model").write_text("new")
    assert files("out") == {"out/model": b"new"} and named(job) == {b"last week's"}


@pytest.mark.parametrize("mode", ["w", "wb"])
@pytest.mark.parametrize(
    ("ending", "left"), [("kill", b"old"), ("close", b"n"), ("snapshot", b"n")]
)
def test_a_file_that_a_kill_has_torn_gets_its_last_version_back(job, mode, ending, left):
    with job.start():
        job.train()
        for _ in job.steps(1):
            Path("answers").write_text("old")
        file = open("answers", mode)  # noqa: SIM115
        os.write(file.fileno(), b"n")
        file.flush()
        if ending == "close":
            file.close()
        if ending == "snapshot":
            job.boundary()
    with job.start():
        job.train(1)
    assert files() == {"answers": left}
    assert (b"n" in files(job.run / ".launch/kept").values()) == (ending == "kill")
    file.close()


def test_I28_a_start_leaves_the_rewrite_of_a_live_process_alone(tmp_path, monkeypatch):
    answers = tmp_path / "answers"
    answers.write_text("old")
    with monkeypatch.context() as other_process:
        other_process.setattr(os, "getpid", os.getppid)
        assert UnfinishedWrites(str(tmp_path / "copies"), "", lambda _: None).begin(str(answers))
    answers.write_text("")
    UnfinishedWrites(str(tmp_path / "copies"), "", None).undo("")
    assert answers.read_text() == ""


def test_a_file_that_a_lost_node_was_writing_is_moved_aside_on_another(tmp_path, monkeypatch):
    store, rows, done = str(tmp_path / "run/kept/unfinished"), tmp_path / "rows", tmp_path / "done"
    with monkeypatch.context() as lost_node:
        lost_node.setattr("unbroken.worker.job_files.unfinished.hostname", lambda: "lost")
        lost_node.setattr(os, "getpid", os.getppid)
        writes = UnfinishedWrites(str(tmp_path / "lost"), "", lambda _: None)
        writes.undo(store)
        for path in (done, rows):
            writes.begin(str(path))
            path.write_text("some")
        writes.end(str(done))
    UnfinishedWrites(str(tmp_path / "spare"), "", lambda _: None).undo(store)
    assert (rows.exists(), done.exists()) == (False, True)


@pytest.mark.parametrize(("launch", "left"), [("first", "old"), ("second", "n")])
def test_a_file_that_a_lost_nodes_set_up_has_torn_is_put_back(job, monkeypatch, launch, left):
    Path("tokens").write_text("old")
    with monkeypatch.context() as lost_node:
        lost_node.setattr("unbroken.worker.job_files.unfinished.hostname", lambda: "lost")
        with job.start():
            file = open("tokens", "w")  # noqa: SIM115
            os.write(file.fileno(), b"n")
    with file, job.start(node="spare", launch=launch):
        assert Path("tokens").read_text() == left


def test_a_spare_does_not_undo_what_the_running_job_does_while_it_starts(job):
    clears_and_trains(job, 0, 3)
    lease = WriterLease.acquire(str(job.run), own_writer(SystemClock()))
    with job.start(node="spare"):
        natively(job, os.rename, "out/model-1", "out/model-4")
        natively(job, Path("out/rows").write_text, "")
        expected = natively(job, files)
        job.record.process.ask(HandedOver())
    lease.release()
    assert files() == expected and not job.said


def test_I28_a_healthy_job_leaves_nothing_on_another_file_system(job, any_size, monkeypatch):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        monkeypatch.chdir(folder)
        folds(job, (0, 0), 2, use=USES["copy"])
        job.launchers.popitem()[1].close(is_finished=True)
        assert sorted(os.listdir()) == ["best", "model-0", "model-1"]


def test_a_job_can_free_space_just_after_its_training(job, large):
    with job.start():
        job.train()
        Path("shard").write_text("weights")
        job.finish()
        assert os.stat("shard").st_nlink == 1


def test_a_database_that_another_job_updates_during_the_restart_is_not_rolled_back(job):
    with job.start(), natively(job, open, "study.db", "wb") as file:
        job.train()
        file.write(b"\0ours")
    with job.start():
        natively(job, Path("study.db").write_bytes, b"\0theirs and ours")
        job.train()
    assert files() == {"study.db": b"\0theirs and ours"}


def test_a_new_file_in_a_folder_that_the_set_up_clears_is_kept(job):
    clears_and_trains(job, 0, 1)
    with job.start():
        natively(job, Path("out/notes").write_text, "a person's")
        shutil.rmtree("out")
        job.train(1)
    assert files() == after_steps(1) and named(job) == {b"a person's"}


def test_a_new_file_in_the_place_of_a_finished_trainings_version_is_kept(job):
    folds(job, (0, 0), 0, use=USES["rename"])
    with job.start():
        natively(job, Path("best").write_text, "a person's")
        job.train(2)
    assert named(job) == {b"a person's"}


def test_a_loss_is_named_although_the_set_up_fails(job, large, monkeypatch):
    monkeypatch.setattr(os, "link", fail_with(errno.EPERM))
    clears_and_trains(job, 0, 1)
    with job.start():
        natively(job, os.remove, "out/model-1")
    job.said.clear()
    job.launchers.popitem()[1].close(is_finished=False)
    assert "out/model-1" in "".join(job.said)


def test_the_open_lease_of_another_run_is_not_the_jobs(job):
    os.mkdir("run-2")
    Path("run-2/run.json").touch()
    with open("run-2/writer.json", "w") as lease, job.start():
        job.train()
        lease.write("first")
    with job.start():
        natively(job, Path("run-2/writer.json").write_text, "second")
        job.train()
    assert Path("run-2/writer.json").read_text() == "second" and not job.said


def opened_by_name(path, mode):
    Path(path).touch()  # the set-up does not find a result otherwise
    return Path(path).open(mode)


def opened_by_descriptor(path, mode):
    return os.fdopen(os.open(path, os.O_RDWR), mode)


@pytest.mark.parametrize("opener", [opened_by_name, opened_by_descriptor])
@pytest.mark.parametrize("stays_open", [True, False])
def test_I27_a_result_that_repeated_code_updates_in_place_is_put_back(
    job, any_size, opener, stays_open
):
    with job.start():
        job.train()
        for _ in job.steps(2):
            Path("buffer").write_bytes(b"\0first")
    with job.start(), opener("buffer", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[1:] = b"again"
        if not stays_open:
            mapped.close(), file.close()
        job.train(2)
        assert not stays_open or mapped[:] == b"\0first"
    assert files() == {"buffer": b"\0first"} and named(job) == {b"\0again"}


def touched_and_opened(path):
    Path(path).touch()
    return os.open(path, os.O_RDWR)


def opened_or_created(path):
    return os.open(path, os.O_RDWR | os.O_CREAT)


@pytest.mark.parametrize("opener", [touched_and_opened, opened_or_created])
def test_I27_a_buffer_that_a_repeated_epoch_creates_if_missing_is_put_back(job, any_size, opener):
    with job.start():
        job.train()
        for _ in job.steps(2):
            Path("buffer").write_bytes(b"\0first")
    with job.start():
        job.record.call(job.files.end_set_up)  # the start of an epoch sees the results
        with os.fdopen(opener("buffer"), "r+b") as file:
            file.write(b"\0again")
        job.train(2)
    assert files() == {"buffer": b"\0first"} and named(job) == {b"\0again"}


def test_what_a_shell_has_written_in_the_working_directory_outlasts_a_set_up(job):
    for first in (0, 2):
        with job.start():
            natively(job, Path("scores.txt").write_text, "")
            job.train(first)
            for step in job.steps(2):
                natively(job, append, "scores.txt", step)
    assert b"1\n2\n" in named(job)


def test_files_beyond_the_number_of_copies_are_kept_as_links(job, monkeypatch):
    monkeypatch.setattr(versions, "MAX_COPIES", 1)
    clears_and_trains(job, 0, 4)
    before = files()
    clears_and_trains(job, 4, 4)
    assert files() == before


@pytest.mark.parametrize("use", USES)
def test_a_finished_trainings_files_beyond_the_number_of_copies_are_kept(job, monkeypatch, use):
    monkeypatch.setattr(versions, "MAX_COPIES", 0)
    folds(job, (0, 0, 0), 1, use=USES[use])
    folds(job, (2, 2, 1), 2, use=USES[use])
    assert [files()[f"model-{n}"] for n in range(3)] == [b"fold %d step 2" % n for n in range(3)]


def test_a_restart_stops_if_there_are_too_many_files_to_keep(job, monkeypatch):
    monkeypatch.setattr("unbroken.worker.job_files.known_files.MAX_FILES", 3)
    clears_and_trains(job, 0, 4)
    before = files()
    with pytest.raises((Refused, SystemExit)):
        clears_and_trains(job, 4, 4)
    assert files() == before


def test_a_first_set_up_that_has_failed_gets_its_numbered_folder_again(job):
    for has_failed in (False, True):
        with job.start():
            out = next(f"out/{n}" for n in range(9) if not os.path.exists(f"out/{n}"))
            os.makedirs(out)
            natively(job, Path(out, "metrics.db").touch)
            if has_failed:
                job.train()
    assert list(files()) == ["out/0/metrics.db"]


def test_a_shells_file_comes_back_from_a_cleared_folder_whose_only_other_file_is_a_log(job):
    for first in (0, 2):
        with job.start():
            natively(job, shutil.rmtree, "out", True)
            os.makedirs("out")
            natively(job, append, "out/rows", "header")
            job.train(first)
            for step in job.steps(first + 2):
                append("out/rows", step)
                natively(job, append, "out/echo", step)
    assert files()["out/echo"].split() == [b"1", b"2", b"3", b"4"]
