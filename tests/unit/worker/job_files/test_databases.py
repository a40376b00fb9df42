"""A repeated set-up empties an SQLite database that the job keeps open."""

import contextlib
import sqlite3

import pytest

from unbroken.worker.job_files import databases
from unbroken.worker.job_files.comparison import Comparison
from unbroken.worker.job_files.keeper import FileKeeper
from unbroken.worker.job_files.known_files import KnownFiles
from unbroken.worker.record.entries import Appended

CREATE = "create table if not exists metrics (step, value);"
ROWS = [(1, 0.5), (2, 0.25)]


@pytest.fixture
def after_set_up(tmp_path):
    """Return a function that repeats a set-up, repairs its files, and returns its connection."""
    path = tmp_path / "metrics.db"
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as first:
        first.execute(CREATE)
        first.executemany("insert into metrics values (?, ?)", ROWS)

    def repeat(statements, *, removes=False):
        files = KnownFiles()
        files.add([Appended(str(path), 1, 0, 0)])
        keeper = FileKeeper(str(tmp_path / "kept"), set(), lambda text: None)
        keeper.back_up(files, (), is_strict=True)
        if removes:
            path.unlink()
        else:
            keeper.before_update(str(path), table="metrics")
        base = sqlite3.connect(path, isolation_level=None)
        stack.callback(base.close)
        for statement in (CREATE + statements).split(";"):
            base.execute(statement)
        keeper.settle(Comparison(open_files=[str(path)]))
        return base

    with contextlib.ExitStack() as stack:
        yield repeat


def rows(base):
    return base.execute("select * from metrics").fetchall()


@pytest.mark.parametrize("removes", [False, True])
@pytest.mark.parametrize("statements", ["delete from metrics", f"drop table metrics; {CREATE}"])
def test_the_open_connection_sees_the_old_rows_again(after_set_up, statements, removes):
    base = after_set_up(statements, removes=removes)
    base.execute("insert into metrics values (3, 0.125)")
    assert rows(base) == [*ROWS, (3, 0.125)]


def test_a_row_that_may_be_another_jobs_stays(after_set_up):
    assert rows(after_set_up("delete from metrics; insert into metrics values (9, 9)")) == [(9, 9)]


def test_a_row_that_another_job_may_have_taken_stays_away(after_set_up):
    assert rows(after_set_up("delete from metrics where step = 1")) == ROWS[1:]


@pytest.mark.parametrize("statement", ["delete from metrics", f"drop table metrics; {CREATE}"])
@pytest.mark.parametrize("is_anothers", [False, True])
def test_only_a_table_that_the_job_itself_has_emptied_is_refilled(job, statement, is_anothers):
    def connect():
        return contextlib.closing(sqlite3.connect("metrics.db", isolation_level=None))

    with job.start(), connect() as own:
        own.execute(CREATE)
        job.train()
        own.executemany("insert into metrics values (?, ?)", ROWS)
    with connect() as other, job.start(), connect() as own:
        (other if is_anothers else own).executescript(statement)
        job.train()
        assert rows(own) == ([] if is_anothers else ROWS)


def test_an_open_transaction_is_not_waited_for(after_set_up):
    assert rows(after_set_up("delete from metrics; begin exclusive")) == []


def test_no_other_job_adds_a_row_between_the_comparison_and_the_copy(
    after_set_up, tmp_path, monkeypatch
):
    is_emptied, added = databases._is_emptied, []

    def compare_and_add(*arguments):
        result = is_emptied(*arguments)
        other = sqlite3.connect(tmp_path / "metrics.db", timeout=0, isolation_level=None)
        with contextlib.closing(other), contextlib.suppress(sqlite3.OperationalError):
            other.execute("insert into metrics values (9, 9)")
            added.append((9, 9))
        return result

    monkeypatch.setattr(databases, "_is_emptied", compare_and_add)
    assert rows(after_set_up("delete from metrics")) == [*ROWS, *added]
