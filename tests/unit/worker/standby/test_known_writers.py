"""Without `ptrace`, a hot standby waits before a known library writes outside Python."""

import importlib
import sqlite3
import sys
from types import ModuleType

import pyarrow.parquet
import pytest

from unbroken.worker.standby.native_writes import KnownWriters


class Waits(Exception):
    pass


def never_promoted(where):
    raise Waits(where)


@pytest.fixture
def libraries(monkeypatch):
    """Look-alikes of h5py and lmdb."""

    class File:
        def __init__(self, name, mode="r"):
            pass

    contents = {"h5py": {"File": File}, "lmdb": {"open": lambda path, readonly=False: None}}
    for name, members in contents.items():
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
        vars(sys.modules[name]).update(members)


WRITES = {
    "sqlite3": lambda path: sqlite3.connect(path).close(),
    "sqlite3 as in SQLAlchemy": lambda path: sqlite3.dbapi2.connect(path).close(),
    "h5py": lambda path: sys.modules["h5py"].File(path, "a"),
    "lmdb": lambda path: sys.modules["lmdb"].open(path),
    "Parquet": lambda path: pyarrow.parquet.write_table(pyarrow.table({"step": [1]}), path),
}


@pytest.mark.parametrize("library", WRITES)
def test_I27_a_write_waits(tmp_path, libraries, library):
    with KnownWriters(never_promoted), pytest.raises(Waits):
        WRITES[library](str(tmp_path / "rows"))
    assert not (tmp_path / "rows").exists()


def test_a_read_does_not_wait(libraries):
    with KnownWriters(never_promoted):
        sys.modules["h5py"].File("rows")
        sys.modules["lmdb"].open("rows", readonly=True)


def test_a_library_that_is_not_patched_yet_waits_at_its_import(tmp_path, monkeypatch):
    (tmp_path / "lmdb.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "lmdb", raising=False)
    with KnownWriters(never_promoted), pytest.raises(Waits):
        importlib.import_module("lmdb")
