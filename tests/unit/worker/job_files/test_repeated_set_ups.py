"""A repeated set-up takes no half-written cache for a whole one, and does no one-off work twice."""

import contextlib
import os
import shutil
from pathlib import Path

import pytest

from tests.rigs.refusals import lifted
from unbroken.core.errors import Refused
from unbroken.worker.attached_link import Waiting

TRAINS = {"is_training_program": lambda: True}


class Killed(BaseException):
    pass


def one_file(rows):
    if not os.path.exists("tokens.txt"):
        with open("tokens.txt", "w") as file:
            for row in rows:
                print(row, file=file, flush=True)
    return Path("tokens.txt").read_text().split()


def shards(rows):
    if not os.path.isdir("tokens"):
        os.makedirs("tokens/train")
        Path("tokens/config.json").write_text("{}")
        for row in rows:
            Path(f"tokens/train/{row}.txt").write_text(str(row))
    return [path.read_text() for path in sorted(Path("tokens/train").iterdir())]


def rows_until(last):
    yield from range(last)
    raise Killed


@pytest.mark.parametrize("build", [one_file, shards])
@pytest.mark.parametrize("num_rows", [1, 2, 3])
def test_a_half_written_cache_is_built_again(job, build, num_rows):
    with job.start(**TRAINS), contextlib.suppress(Killed):
        build(rows_until(num_rows))
    with job.start(**TRAINS):
        assert build(range(4)) == list("0123")
        job.train()
    assert not list(job.run.glob(".launch/kept/*"))


@pytest.mark.parametrize("build", [one_file, shards])
def test_a_whole_cache_is_not_built_again(job, build):
    for rows in (range(4), rows_until(0)):
        with job.start(**TRAINS):
            assert build(rows) == list("0123")


def test_a_cache_with_a_mark_elsewhere_or_with_anothers_file_stays(job):
    with job.start(**TRAINS):
        for folder in ("marked", "shared"):
            os.mkdir(folder)
            Path(folder, "0.txt").write_text("0")
            if folder == "marked":
                Path("done").write_text("")
    Path("shared/theirs.txt").touch()
    with job.start(**TRAINS):
        assert os.path.exists("marked/0.txt") and os.path.exists("shared/0.txt")


def test_the_files_of_an_unknown_framework_stay(job):
    with job.start(), contextlib.suppress(Killed):
        shards(rows_until(2))
    with job.start():
        assert sorted(os.listdir("tokens/train")) == ["0.txt", "1.txt"]


def starts(job, set_up, **how):
    with job.start(**TRAINS, **how):
        seen = set_up()
        job.train(1 if job.snapshots else 0)
        list(job.steps(1))
    return seen


@pytest.mark.parametrize("remedy", ["the word", "take it out"])
def test_data_is_not_split_a_second_time_until_the_remedy(job, remedy):
    os.mkdir("train")
    os.mkdir("test")
    for name in "abc":
        Path("train", name).touch()
        os.utime(f"train/{name}", (1, 1))

    def split():
        shutil.move(f"train/{min(os.listdir('train'))}", "test")

    starts(job, split)
    with pytest.raises(Refused, match=r"move or remove .*train/b.*Take that work out") as refusal:
        starts(job, split)
    assert os.listdir("test") == ["a"]

    if remedy == "the word":
        with lifted(refusal.value):
            starts(job, split, launch="second")
    else:
        starts(job, bool, launch="second")
    assert sorted(os.listdir("test")) == (["a", "b"] if remedy == "the word" else ["a"])


def test_a_rename_is_not_repeated_by_a_later_launch(job):
    Path("raw").write_text("data")
    for launch in ("first", "second"):
        starts(job, lambda: os.rename("raw", "data"), launch=launch)
    assert os.listdir() == ["data"]


def doubles():
    value = 2 * int(Path("data.csv").read_text())
    Path("data.csv").write_text(str(value))
    return value


@pytest.mark.parametrize("remedy", ["the word", "take it out"])
def test_data_is_converted_in_place_once_or_the_job_stops_until_the_remedy(job, remedy):
    Path("data.csv").write_text("1")
    with job.start(**TRAINS):
        doubles()
    assert [starts(job, doubles), starts(job, doubles)] == [2, 2]
    with pytest.raises(Refused, match=r"has read .*data\.csv.*Take that work out") as refusal:
        starts(job, doubles, launch="second")
    assert Path("data.csv").read_text() == "2"

    if remedy == "the word":
        with lifted(refusal.value):
            assert starts(job, doubles, launch="third") == 4
    else:
        starts(job, bool, launch="third")
    assert Path("data.csv").read_text() == ("4" if remedy == "the word" else "2")


def test_rows_are_added_to_data_once(job):
    Path("data.csv").write_text("1\n")

    def augments():
        with open("data.csv", "a") as file:
            print(2, file=file)
        return Path("data.csv").read_text()

    assert [starts(job, augments) for _ in range(3)] == ["1\n2\n"] * 3


def test_during_an_outage_a_deleted_file_frees_its_space_and_stays_deleted(job):
    with job.start():
        job.train()
        Path("weights").write_text("trained")
        job.boundary()
    with job.start():
        assert job.record.call(os.stat, "weights").st_nlink == 2
    job.launcher.answer(0, Waiting())
    job.launcher._end_failed_set_up()
    assert os.stat("weights").st_nlink == 1
    os.remove("weights")
    with job.start():
        job.train()
    assert not os.listdir()
