"""A restart's set-up decides as the first one did, and leaves the files of an uninterrupted job."""

import glob
import io
import itertools
import os
import shutil
import threading
import time
from datetime import datetime
from pathlib import Path

import pytest

from unbroken.worker.job_files import logs

SECONDS = itertools.count(1_700_000_000)


def files():
    return {str(path): path.read_text() for path in Path().rglob("*") if path.is_file()}


def append(path, text):
    with open(path, "a") as file:
        print(text, file=file)


def refuses():
    assert not os.path.exists("out") and not Path("out").is_dir() and not os.access("out", os.F_OK)
    os.mkdir("out")
    with open("out/args.json", "x") as file:
        file.write("{}")
    return "out"


def wants_it_empty():
    os.makedirs("out", exist_ok=True)
    assert not os.listdir("out") and not glob.glob("out/*")
    return "out"


def numbers():
    Path("out").mkdir(exist_ok=True)
    folder = f"out/version_{len(list(Path('out').iterdir()))}"
    os.mkdir(folder)
    return folder


def clears():
    shutil.rmtree("out", ignore_errors=True)
    os.makedirs("out")
    return "out"


def formats_the_time():
    folder = f"out/{datetime.fromtimestamp(next(SECONDS)):%d.%m. %M %S}"
    os.makedirs(folder)
    return folder


def takes_unix_time():
    folder = f"out/{next(SECONDS)}"
    os.makedirs(folder)
    return folder


@pytest.mark.matrix(quick=4)
@pytest.mark.parametrize(
    "how", [{}, {"node": "spare"}, {"launch": "second"}], ids=["restart", "spare", "by hand"]
)
@pytest.mark.parametrize(
    "choose", [refuses, wants_it_empty, numbers, clears, formats_the_time, takes_unix_time]
)
def test_a_set_up_chooses_its_first_folder_and_finds_no_checkpoint(job, choose, how):
    folders = set()
    for first, last, options in ((0, 3, {}), (2, 4, how), (4, 5, how)):
        with job.start(**options):
            folder = choose()
            with pytest.raises(FileNotFoundError):
                Path(folder, "last/state").read_text()
            assert not list(Path(folder).glob("step-*"))
            # Only a launch by hand may ask for one by its step.
            assert Path(folder, "step-1/weights").exists() == ("launch" in options)
            job.train(first)
            os.makedirs(f"{folder}/last", exist_ok=True)
            Path(folder, "last/state").write_text(str(first))
            for step in job.steps(last):
                os.mkdir(f"{folder}/step-{step}")
                Path(folder, f"step-{step}/weights").write_text(str(step))
        folders.add(os.path.realpath(folder))
    assert len(folders) == 1
    assert sorted(text for name, text in files().items() if name.endswith("weights")) == list(
        "12345"
    )


def emptied_then_appended(steps):
    Path("rows").write_text("header\n")
    for step in steps():
        append("rows", step)


def kept_open(steps):
    with open("rows", "w") as file:
        print("header", file=file)
        for step in steps():
            print(step, file=file)


def header_if_new(steps):
    for step in steps():
        if not os.path.exists("rows"):
            append("rows", "header")
        append("rows", step)


def opened_at_first_row(steps):
    file = None
    for step in steps():
        file = file or open("rows", "w")  # noqa: SIM115
        print(f"header\n{step}" if step == 1 else step, file=file)
    file.close()


def named_after_the_time(steps):
    name = f"log_{next(SECONDS)}.txt"
    append(name, "header")
    for step in steps():
        append(name, step)


def written_whole(steps):
    for step in steps():
        Path("rows").write_text("\n".join(["header", *map(str, range(1, step + 1))]))


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(
    "script",
    [
        emptied_then_appended,
        kept_open,
        header_if_new,
        opened_at_first_row,
        named_after_the_time,
        written_whole,
    ],
)
def test_a_log_has_each_step_once(job, script):
    for first, last in ((0, 2), (0, 4), (2, 5), (5, 7)):

        def steps(first=first, last=last):
            job.train(first)
            return job.steps(last)

        with job.start():
            script(steps)
    assert [text.split() for text in files().values()] == [["header", *"1234567"]]


def test_a_row_that_a_thread_writes_after_its_boundary_is_kept(job):
    for first, last in ((0, 4), (2, 3), (3, 5)):
        with job.start():
            job.train(first)
            for step in range(first + 1, last + 1):
                list(job.steps(step))
                thread = threading.Thread(target=append, args=("rows", step))
                thread.start()
                thread.join()
    assert files()["rows"].split() == list("12345")
    assert "3\n4\n" in (job.run / ".launch/cut-0.log").read_text()


@pytest.mark.parametrize("keeps_open", [False, True])
@pytest.mark.parametrize("writes_first", [False, True])
def test_a_thread_that_writes_while_its_log_is_measured_is_no_other_writer(
    job, monkeypatch, keeps_open, writes_first
):
    status = logs._status

    def write(step):
        def in_thread():
            if keeps_open:
                print(step, file=file, flush=True)
            else:
                append("rows", step)

        thread = threading.Thread(target=in_thread)
        thread.start()
        thread.join()

    def interrupted_status(path):
        monkeypatch.setattr(logs, "_status", status)
        before = status(path)
        write(2)
        return status(path) if writes_first else before

    for first in (0, 3):
        with job.start(), open("rows" if keeps_open else os.devnull, "a") as file:
            job.train(first)
            for step in job.steps(5):
                if step == 2:
                    monkeypatch.setattr(logs, "_status", interrupted_status)
                else:
                    write(step)
    assert files()["rows"].split() == list("12345")


def test_the_log_of_two_trainings_is_cut_only_in_the_second(job):
    for firsts, last in (((0, 0), 2), ((3, 1), 3)):
        with job.start(), open("rows", "w") as file:
            for name, first in zip("ab", firsts, strict=True):
                print(name, file=file)
                job.train(first)
                for step in job.steps(3 if name == "a" else last):
                    print(step, file=file)
                job.record.call(job.files.closed)
    assert files()["rows"].split() == list("a123b123")


@pytest.mark.parametrize("firsts", [(1, 0), (3, 0), (4, 1), (4, 3), (4, 4)])
@pytest.mark.parametrize("name", ["initial{}", "initial{}/weights", "initial"])
def test_what_a_training_has_removed_stays_removed_after_its_set_up_is_repeated(job, name, firsts):
    def run(firsts, lasts):
        with job.start():
            for fold, (first, last) in enumerate(zip(firsts, lasts, strict=False)):
                path = Path(name.format(fold))
                path.parent.mkdir(exist_ok=True)
                path.write_text("untrained")
                Path(f"kept{fold}").write_text("kept")
                job.train(first)
                assert path.exists()  # a restart may have to read its data again
                for step in job.steps(last):
                    if step == 2:
                        shutil.rmtree(path.parent) if path.parent.name else path.unlink()
                if last == 4:
                    job.finish()

    run((0, 0), firsts if firsts[0] == 4 else firsts[:1])
    run(firsts, (4, 4))
    assert sorted(os.listdir()) == ["kept0", "kept1"]


def test_it_also_stays_removed_beside_an_open_log_in_a_numbered_folder(job):
    for first, last in ((0, 3), (3, 6)):
        with job.start():
            os.makedirs("out/1", exist_ok=True)
            Path("out/1/initial").write_text("untrained")
            with open("out/1/train.log", "a"):
                job.train(first)
                for step in job.steps(last):
                    if step == 2:
                        os.remove("out/1/initial")
                if last == 6:
                    job.finish()
    assert os.listdir("out/1") == ["train.log"]


def test_a_file_stays_if_only_a_lost_step_has_removed_it(job):
    for first, last, removes in ((0, 4, True), (1, 6, False)):
        with job.start():
            Path("initial").write_text("untrained")
            job.train(first)
            for step in job.steps(last):
                if step == 3 and removes:  # as a rotation by the clock does
                    os.remove("initial")
            if last == 6:
                job.finish()
    assert files() == {"initial": "untrained"}


def test_a_rotation_by_age_does_not_take_a_repeated_save_for_the_newest(job):
    def save(name):
        Path(name).write_text("weights")
        os.utime(name, ns=(time.time_ns(),) * 2)  # the kernel's clock for files is too coarse

    for first, last in ((0, 3), (3, 4)):
        with job.start():
            save("initial")
            job.train(first)
            for step in job.steps(last):
                save(f"step{step}")
                for old in sorted(os.listdir(), key=os.path.getmtime)[:-2]:
                    os.remove(old)
            if last == 4:
                job.finish()
    assert sorted(files()) == ["step3", "step4"]


def test_a_removed_file_that_native_code_writes_again_is_kept(job):
    for first, last in ((0, 4), (4, 6)):
        with job.start():
            Path("best").write_text("untrained")
            job.train(first)
            for now in job.steps(last):
                if now == 2:
                    os.remove("best")
                if now == 5:
                    with io.FileIO("best", "w") as file:  # no hook sees it
                        file.write(b"trained")
            if last == 6:
                job.finish()
    assert files() == {"best": "trained"}


def test_the_best_model_survives_a_set_up_that_saves_the_initial_one_and_is_killed(job):
    with job.start():
        Path("best").write_text("initial")
        job.train()
        for _ in job.steps(1):
            Path("best").write_text("trained")
    with job.start():
        Path("best").write_text("initial")
        job.files.after_replay.pop_all()
    assert "trained" in files().values()
    with job.start():
        Path("best").write_text("initial")
        assert Path("best").read_text() == "initial"
        job.train(1)
    assert files() == {"best": "trained"}


@pytest.mark.parametrize(
    ("probe", "cache"),
    [("tokens.json",) * 2, ("data", "data/train/tokens.bin"), ("out/tokens.bin",) * 2],
)
def test_a_cache_and_a_stop_file_stay_visible(job, probe, cache):
    with job.start():
        os.mkdir("out")
        Path(cache).parent.mkdir(parents=True, exist_ok=True)
        Path(cache).write_text("built")
        job.train()
        append("out/rows", 1)
    Path("out/STOP").touch()
    with job.start():
        assert (
            os.path.exists(probe) and os.path.exists("out/STOP") and not os.path.exists("out/rows")
        )
        assert Path(cache).read_text() == "built"


def test_a_second_job_in_the_folder_keeps_its_rows_and_its_number(job):
    with job.start():
        first = numbers()
        job.train()
        for step in job.steps(4):
            with open("results", "ab") if step > 1 else open(os.devnull, "ab") as of_other_job:
                of_other_job.write(b"theirs\n")
            append("results", step)
    assert numbers() == "out/version_1"
    with job.start():
        assert numbers() == first
        job.train(2)
    assert files()["results"].count("theirs") == 3


def test_a_rank_sees_the_folder_once_another_node_has_created_it_again(job):
    with job.start():
        refuses()
        job.train()
    for node, rank, exists in (("b", 1, False), ("a", 0, True), ("b", 1, True)):
        with job.start(round_="restart", node=node, rank=rank, has_other_nodes=True):
            if rank == 0:
                refuses()
            assert os.path.isdir("out") == exists


def test_another_command_sees_the_checkpoints_that_were_there_at_its_launch(job):
    with job.start():
        job.train()
        Path("one.pt").write_text("1")
    for _ in range(2):
        with job.start("--resume", launch="second"):
            assert os.listdir() == ["one.pt"]
            job.train()
            Path("two.pt").write_text("2")


def test_a_job_without_a_run_sees_its_own_checkpoints(job):
    with job.start():
        Path(refuses(), "last.pt").write_text("1")
    with job.start():
        assert sorted(os.listdir("out")) == ["args.json", "last.pt"]


def test_a_cache_that_is_found_brings_its_folder_and_its_configuration(job):
    with job.start():
        Path(refuses(), "base.safetensors").write_text("converted")
        job.train()
        append("out/rows", 1)
    with job.start():
        assert os.path.exists("out/base.safetensors")
        assert os.path.isdir("out") and sorted(os.listdir("out")) == [
            "args.json",
            "base.safetensors",
        ]


def test_a_log_that_was_written_anew_after_the_snapshot_is_not_cut(job):
    with job.start():
        job.train()
        for step in job.steps(3):
            append("rows", step)
        Path("rows").write_text("1,a\n2,b\n3,c\n")
    with job.start():
        job.train(1)
    assert files()["rows"] == "1,a\n2,b\n3,c\n"


def test_unpacked_data_does_not_use_up_the_record(job, monkeypatch):
    monkeypatch.setattr("unbroken.worker.job_files.outputs.MAX_OUTPUTS", 300)
    with job.start():
        for number in range(300):
            Path(f"{number}.jpg").touch()
        refuses()
        job.train()
    with job.start():
        assert refuses()


def test_a_folder_that_was_taken_for_a_cache_is_hidden_once_the_set_up_has_refused_it(job):
    with job.start():
        Path(refuses(), "vocabulary.bin").touch()
        job.train()
    with job.start(), pytest.raises(AssertionError):
        refuses()
    with job.start():
        assert refuses()


def test_a_set_up_saves_step_0_again_through_a_temporary_folder(job):
    for _ in range(3):
        with job.start():
            assert not glob.glob("out/step0/*") and not os.path.exists("out/step0/model/weights")
            os.makedirs("out/step0-tmp/model")
            Path("out/step0-tmp/model/weights").write_text("initial")
            os.replace("out/step0-tmp", "out/step0")
            assert os.listdir("out/step0") == ["model"]
            job.train()
    assert files() == {"out/step0/model/weights": "initial"}


def test_each_of_more_logs_than_the_limit_has_each_step_once(job, monkeypatch):
    monkeypatch.setattr("unbroken.worker.job_files.logs.MAX_LOGS", 4)
    monkeypatch.setattr("unbroken.worker.job_files.logs.MAX_WRITTEN_WHOLE", 2)
    for first, last in ((0, 4), (2, 5)):
        with job.start():
            job.train(first)
            for step in job.steps(last):
                for number in range(10):
                    append(f"rows-{number}", step)
    assert [text.split() for text in files().values()] == [list("12345")] * 10


@pytest.mark.parametrize("folder", ["out", "."])
def test_idle_logs_beyond_the_limit_have_each_step_once(job, monkeypatch, folder):
    monkeypatch.setattr("unbroken.worker.job_files.logs.MAX_LOGS", 2)
    os.mkdir("out")
    for first, last in ((0, 7), (2, 8)):
        with job.start():
            job.train(first)
            for step in job.steps(last):
                append(f"{folder}/rows-{step % 4}", step)
    assert sorted(files().values()) == [f"{step}\n{step + 4}\n" for step in range(1, 5)]


def test_a_numbered_folder_with_only_an_open_binary_file_is_taken_again(job):
    for first, last in ((0, 2), (2, 4)):
        with job.start():
            os.makedirs(out := f"out/{len(glob.glob('out/*'))}", exist_ok=True)
            with open(f"{out}/values.bin", "wb", buffering=0):
                job.train(first)
                list(job.steps(last))
    assert os.listdir("out") == ["0"]


@pytest.mark.parametrize(("slurm_job", "folders"), [("7", ["0"]), ("8", ["0", "1"])])
def test_a_job_that_is_requeued_in_its_first_set_up_gets_its_folder_again(job, slurm_job, folders):
    for launch, number in (("first", "7"), ("second", slurm_job)):
        how = {"slurm_job": number, "is_requeued": launch != "first"}
        with job.start(launch=launch, node=launch, is_training_program=lambda: True, **how):
            os.makedirs(out := f"out/{len(glob.glob('out/*'))}", exist_ok=True)
            job.record.call(Path(out, "metrics.db").touch)
    assert sorted(os.listdir("out")) == folders
