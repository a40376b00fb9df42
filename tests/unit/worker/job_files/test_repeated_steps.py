"""A repeated step finds the outputs as its first attempt did.

Seeded programs of random file operations are killed at every point. The oracle is the same program
without a kill and without unbroken: each step must see the same files, and leave the same.
"""

import contextlib
import itertools
import os
import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.rigs.recorded import RecordedJob
from tests.rigs.refusals import lifted
from unbroken.core.errors import Refused
from unbroken.training.launches import recorded_launch
from unbroken.worker.job_files import undo

NUM_STEPS = 5
NAMES = [f"out/{folder}{name}.txt" for folder in ("", "a/", "step-1/") for name in "xyz"]
FOLDERS = ["out/a", "out/step-1"]
CLOCK = itertools.count(10**18, 10**9)


class Killed(BaseException):
    pass


def write(point, path, text):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "w") as file:
        point()
        file.write(text)
    stamp(path)


def stamp(path):
    """The kernel's clock is too coarse for writes that follow each other this closely."""
    moment = next(CLOCK)
    os.utime(path, ns=(moment, moment))


def is_file(path):
    return os.path.isfile(path)


def replace_atomically(point, path, text):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open("out/partial.tmp", "x") as file:
        file.write(text)
    stamp("out/partial.tmp")
    point()
    os.replace("out/partial.tmp", path)


def count_up(point, path, text):
    write(point, path, Path(path).read_text() + text if is_file(path) else text)


def remove(point, path, text):
    if is_file(path):
        os.remove(path)


def rename(point, path, text):
    if is_file(path):
        os.rename(path, NAMES[len(text) % 3])


def empty_by_listing(point, folder, text):
    if os.path.isdir(folder):
        for path in sorted(Path(folder).iterdir()):
            path.unlink()
            point()
        os.rmdir(folder)


def remove_tree(point, folder, text):
    if os.path.isdir(folder):
        shutil.rmtree(folder)


def rename_folder(point, folder, text):
    (other,) = set(FOLDERS) - {folder}
    if os.path.isdir(folder) and not os.path.exists(other):
        os.rename(folder, other)


def link_latest(point, path, text):
    if os.path.islink("out/latest"):
        os.unlink("out/latest")
        point()
    os.symlink(f"../{text}", "out/latest")


ON_FILES = [write, write, replace_atomically, count_up, remove, rename, link_latest]
ON_FOLDERS = [empty_by_listing, remove_tree, rename_folder]


def program_of(seed):
    draws = random.Random(seed)
    paths = draws.sample(NAMES, 4)

    def operation():
        act = draws.choice(ON_FILES * 2 + ON_FOLDERS)
        text = str(draws.randrange(10 ** draws.randint(1, 6)))
        return act, draws.choice(FOLDERS if act in ON_FOLDERS else paths), text

    return [[operation() for _ in range(draws.randint(1, 3))] for _ in range(NUM_STEPS + 1)]


def listing():
    """What a step sees without reading a file."""
    paths = [
        os.path.join(folder, name)
        for folder, folders, names in os.walk("out")
        for name in folders + names
    ]
    return {path: is_file(path) and os.path.getsize(path) for path in paths}


def contents():
    return {
        path: os.readlink(path)
        if os.path.islink(path)
        else is_file(path) and Path(path).read_text()
        for path in listing()
    }


def run_step(operations, point):
    seen = [listing()]
    for act, path, text in operations:
        point()
        act(point, path, text)
        seen.append(listing())
    point()
    return seen


def replay(program):
    """Return what each step sees, the files at the end, and the number of points."""
    points = itertools.count()
    os.mkdir("out")
    seen = {step: run_step(one, points.__next__) for step, one in enumerate(program)}
    return seen, contents(), next(points)


def attempt(job, program, seen, first, kill_at, **how):
    """Return the step in which it was killed, or None."""
    points = itertools.count()

    def point():
        if next(points) == kill_at:
            raise Killed

    with job.start(**how), contextlib.suppress(Killed):
        os.makedirs("out", exist_ok=True)
        job.train(first)
        for step in job.steps(len(program)):
            assert run_step(program[step - 1], point) == seen[step - 1]
        job.finish()
        return None
    return job.step


def seeds(quick, total):
    return [*range(quick), *(pytest.param(n, marks=pytest.mark.long) for n in range(quick, total))]


@pytest.mark.parametrize("seed", seeds(4, 60))
def test_I27_a_kill_at_every_point_leaves_the_files_of_the_replay(tmp_path, monkeypatch, seed):
    program, draws = program_of(seed), random.Random(seed)
    monkeypatch.chdir(tmp_path)
    seen, expected, num_points = replay(program)
    for kill_at in range(num_points):
        work = tmp_path / str(kill_at) / "work"
        work.mkdir(parents=True)
        monkeypatch.chdir(work)
        job, first = RecordedJob(work.parent), 0
        # The second kill comes in the repeated steps, or after them.
        for at in (kill_at, draws.randrange(num_points), None):
            step = attempt(job, program, seen, first, at)
            assert not job.record._part.is_off
            if step is None:
                break
            first = draws.randint(first, step - 1)
        assert contents() == expected, (kill_at, program)
        assert not list(job.run.glob(".launch/kept/lost-*"))


def saves(job, first, last, act, **how):
    with job.start(**how):
        os.makedirs("out", exist_ok=True)
        job.train(first)
        for step in job.steps(last):
            act(step)


def rotates(step):
    if os.path.exists("out/last.dat"):
        os.replace("out/last.dat", "out/previous.dat")
    Path("out/last.dat").write_text("weights " * step)


@pytest.mark.parametrize("how", [{}, {"node": "spare"}, {"launch": "second"}], ids=str)
def test_a_renamed_checkpoint_has_its_old_name_again_on_any_node(job, how):
    saves(job, 0, 3, rotates)
    saves(job, 2, 3, rotates, **how)
    assert contents() == {"out/last.dat": "weights " * 3, "out/previous.dat": "weights " * 2}


def test_a_healthy_job_keeps_nothing_of_a_file_that_it_has_removed(job):
    def act(step):
        with open(f"out/{step}.dat", "w") as file:
            file.write("weights")
            os.remove(file.name)
            assert os.fstat(file.fileno()).st_nlink == 0

    saves(job, 0, 3, act)
    assert not (job.run / ".launch/kept").exists() or not os.listdir(job.run / ".launch/kept")


def test_a_save_that_is_not_repeated_is_put_back(job):
    saves(job, 0, 2, lambda step: Path(f"out/hourly-{step}.dat").write_text("weights"))
    with job.start():
        job.train(1)
        assert os.listdir("out") == ["hourly-1.dat"]
        list(job.steps(3))
        assert contents() == {"out/hourly-1.dat": "weights", "out/hourly-2.dat": "weights"}


def test_the_launcher_puts_back_what_a_dead_job_has_not_written_again(job):
    job.has_one_node = True

    def act(step):
        Path(f"out/{step}.dat").write_text("weights")
        Path(f"out/{step - 1}.dat").unlink(missing_ok=True)

    saves(job, 0, 2, act)
    saves(job, 1, 1, act)
    assert os.path.islink("out/1.dat") and not os.path.exists("out/2.dat")
    job.launchers.popitem()[1].close(is_finished=False)
    assert contents() == {"out/2.dat": "weights"}


def test_a_step_that_needs_a_version_which_is_gone_stops_until_the_remedy(job, monkeypatch):
    monkeypatch.setattr(undo, "MAX_CONTENT_BYTES", 0)

    def act(step):
        count_up(bool, "out/total.dat", "1")

    saves(job, 0, 2, act)
    with pytest.raises(Refused, match=r"reads .*out/total.*IF_CHANGED=lost") as refusal:
        saves(job, 1, 2, act)
    assert contents() == {"out/total.dat": "11"}
    with lifted(refusal.value):
        saves(job, 1, 2, act, launch="second")


def test_a_table_that_the_job_has_not_created_does_not_go_back(job):
    Path("board").write_text("theirs")

    def act(step):
        Path("board").write_text(Path("board").read_text() + " ours")

    saves(job, 0, 2, act)
    Path("board").write_text("theirs ours ours theirs")
    saves(job, 1, 1, act)
    assert Path("board").read_text() == "theirs ours ours theirs"


@pytest.mark.parametrize(
    "note",
    [
        lambda: Path("out/failed").touch(),
        lambda: Path("failed.txt").write_text("step 2"),
        lambda: os.mkdir("failed"),
        lambda: os.rename("fail.txt", "failed.txt"),
    ],
)
def test_a_script_that_fails_once_finds_its_note(job, note):
    Path("fail.txt").touch()
    with job.start():
        os.mkdir("out")
        job.train()
        note()
        Path("out/weights.txt").touch()
    with job.start():
        job.train()
        assert list(Path().rglob("failed*")) and not os.path.exists("out/weights.txt")


@pytest.mark.parametrize(("saves_in", "expected"), [((), 2), ((2,), 3), ((1, 2, 3, 5), None)])
def test_I27_a_comparison_repeats_only_steps_that_have_changed_no_file(job, saves_in, expected):
    def act(step):
        with open("out/train.log", "a") as log:
            print(step, file=log)
        if step in saves_in:
            Path("out/last.dat").write_text("weights" * step)

    saves(job, 0, 5, act)
    with job.start():
        assert recorded_launch.oldest_harmless_step() == expected


def test_I27_a_comparison_repeats_no_step_whose_thread_has_saved(job):
    def act(step):
        if step == 3:
            with ThreadPoolExecutor(1) as pool:
                pool.submit(lambda: Path("out/step-3.dat").write_text("weights")).result()

    saves(job, 0, 5, act)
    with job.start():
        assert recorded_launch.oldest_harmless_step() == 4
