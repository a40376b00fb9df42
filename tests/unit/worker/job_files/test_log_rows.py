"""A log has each row once, whoever else writes to it and whenever the job is killed."""

import gzip
import os
from pathlib import Path

import pytest

from tests.rigs.recorded import append, files, natively


@pytest.mark.parametrize("when", [2, 3])
@pytest.mark.parametrize("node", ["a", "spare"])
def test_a_log_with_another_jobs_row_after_the_snapshot_is_not_cut(job, when, node):
    with job.start():
        job.train()
        for step in job.steps(3):
            append("table", step)
            if step == when:
                natively(job, append, "table", "theirs")
    before = files()
    with job.start(node=node):
        job.train(1)
    assert files() == before


def test_rows_from_after_the_training_are_not_cut(job):
    for first in (0, 1):
        with job.start():
            job.train(first)
            list(job.steps(1))
            job.finish()
            append("answers", first)
    assert files() == {"answers": b"0\n1\n"}


def test_a_shared_table_gets_no_repeated_row_twice(job):
    for first, last in ((0, 4), (1, 5)):
        with job.start():
            job.train(first)
            for step in job.steps(last):
                append("table", step)
                if not first:
                    natively(job, append, "table", "5")
    assert files()["table"].decode().split() == [*"15253545", "5"]


def test_after_a_row_that_differs_all_repeated_rows_are_written(job):
    for rows in ("ab", "xa"):
        with job.start():
            job.train()
            for step in job.steps(2):
                append("table", rows[step - 1])
            natively(job, append, "table", "-")
    assert files()["table"].decode().split() == [*"ab-xa-"]


@pytest.mark.parametrize(("reads", "rows"), [(False, b"done\n"), (True, b"done\ndone\n")])
def test_a_result_is_appended_once_unless_the_script_has_seen_it(job, reads, rows):
    Path("results").touch()
    for first in (0, 1):
        with job.start():
            job.train(first)
            list(job.steps(1))
            job.finish()
            if reads:
                Path("results").read_text()
            append("results", "done")
    assert files() == {"results": rows}


def test_a_compressed_log_that_was_never_closed_is_continued(job):
    with job.start(), open("rows.gz", "wb") as file:
        job.train()
        file.write(gzip.compress(b"1\n")[:-8])
    with job.start(), gzip.open("rows.gz", "wb") as file:
        job.train()
        file.write(b"2\n")
    assert gzip.decompress(files()["rows.gz"]) == b"1\n2\n"


def test_every_cut_row_is_kept_for_its_owner_alone(job):
    row = "token: 0123456789ABCDEF0123456789ABCDEF"
    for last in (1, 0):
        with job.start():
            job.train()
            for _ in job.steps(last):
                append("rows", row)
    kept = job.run / ".launch/cut-0.log"
    assert not files() and row in kept.read_text() and kept.stat().st_mode & 0o777 == 0o600


def test_a_log_that_can_only_be_written_from_its_start_has_each_step_once(job, monkeypatch):
    monkeypatch.setattr("unbroken.worker.job_files.writes._can_write_in_place", lambda _: False)
    for first, last in ((0, 3), (2, 5), (4, 6)):
        with job.start(), open("rows", "w") as file:
            print("header", file=file)
            job.train(first)
            for step in job.steps(last):
                print(step, file=file)
    assert files()["rows"].decode().split() == ["header", *"123456"]


@pytest.mark.parametrize("mode", ["a", "w"])
def test_after_a_lost_node_no_row_is_cut_that_it_has_not_counted(job, mode):
    shared = job.run / ".launch/train/000000.tallies"
    os.mkdir("out")
    with job.start(), open("out/rows", mode) as log:
        job.train()
        for step in job.steps(3):
            print(step, file=log, flush=True)
            if step == 2:
                lagging = (job.record.process.private / shared.name).read_bytes()
    shared.write_bytes(lagging)
    append("out/rows", "of another job")
    with job.start(node="spare"), open("out/rows", mode) as log:
        job.train(1)
        for step in job.steps(4):
            print(step, file=log)
    assert files() == {"out/rows": b"1\n2\n3\nof another job\n4\n"}


def test_a_buffer_that_a_lost_node_has_torn_is_completed(job):
    for first, node in ((0, "a"), (1, "spare")):
        with job.start(node=node), open("rows", "w") as log:
            job.train(first)
            if first:
                log.write("row 2\nrow 3\nrow 4\n")
            else:
                list(job.steps(1))
                os.write(log.fileno(), b"row 2\nro")
    assert files() == {"rows": b"row 2\nrow 3\nrow 4\n"}


@pytest.mark.parametrize("has_counts", [True, False])
def test_rows_that_a_lost_node_has_not_counted_are_not_written_twice(job, has_counts):
    shared = job.run / ".launch/train/000000.tallies"
    with job.start():
        os.mkdir("out")
        job.train()
        for step in job.steps(3):
            append("out/rows", step)
            if step == 2:
                lagging = (job.record.process.private / shared.name).read_bytes()
    shared.write_bytes(lagging if has_counts else b"")
    append("out/rows", "of another job")
    os.utime("out/rows", (0, os.path.getmtime("out/rows") + 60))
    with job.start(node="spare"):
        job.train(1)
        for step in job.steps(4):
            append("out/rows", step)
    assert files() == {"out/rows": b"1\n2\n3\nof another job\n4\n"}


def test_a_node_that_is_lost_before_the_first_checkpoint_leaves_no_row_twice(job):
    for node in ("a", "spare"):
        with job.start(node=node):
            os.makedirs("out", exist_ok=True)
            job.train()
            for step in job.steps(3):
                append("out/rows", step)
        job.snapshots.clear()
    assert files() == {"out/rows": b"1\n2\n3\n"}


@pytest.mark.parametrize("is_written", [True, False])
def test_a_kill_within_the_write_of_a_row_leaves_it_once(job, monkeypatch, is_written):
    stored, write = {}, os.write

    def write_and_die(fd, data):
        (path,) = job.record.process.private.glob("*.tallies")
        stored[path] = path.read_bytes()
        return write(fd, data) if is_written else len(data)

    with job.start():
        job.train()
        for step in job.steps(2):
            append("rows", f"first attempt of {step}" if step == 2 else step)
        with monkeypatch.context() as patch:
            patch.setattr(os, "write", write_and_die)
            append("rows", 3)
    for path, content in stored.items():
        path.write_bytes(content)
        (job.run / ".launch/train" / path.name).write_bytes(content)
    with job.start():
        job.train(1)
        for step in job.steps(4):
            append("rows", step)
    assert files() == {"rows": b"1\n2\n3\n4\n"}


def test_an_open_log_gets_its_rows_from_after_a_finished_training_once(job):
    for launch, first in (("first", 0), ("second", 2)):
        with job.start(launch=launch), open("rows", "a") as log:
            job.train(first)
            for step in job.steps(2):
                print(step, file=log)
            job.finish()
            print("score", file=log)
    assert files() == {"rows": b"1\n2\nscore\n"}


def test_an_uncounted_row_in_an_output_folder_is_not_written_twice(job):
    with job.start():
        os.mkdir("out")
        job.train()
        for step in job.steps(2):
            append("out/rows", step)
        natively(job, append, "out/rows", 3)
    with job.start():
        job.train(1)
        for step in job.steps(4):
            append("out/rows", step)
    assert files() == {"out/rows": b"1\n2\n3\n4\n"}


def test_a_log_that_the_script_empties_and_keeps_open_has_each_step_once_without_counts(job):
    for first, node in ((0, "a"), (1, "spare")):
        with job.start(node=node), open("rows", "w") as file:
            job.train(first)
            for step in job.steps(3):
                print(step, file=file)
        (job.run / ".launch/train/000000.tallies").unlink()
    assert files() == {"rows": b"1\n2\n3\n"}
