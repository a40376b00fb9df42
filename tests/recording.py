"""Run long tests, and record the functions that each file runs: `make test-record`.

coverage.py cannot do this: it writes its data when a process exits, and these tests kill theirs.
Instead, the tests run in a copy of the checkout whose cached bytecode sets one byte of shared
memory at the start of each function. All processes of one pytest worker map the same bytes. The
source text and its line numbers stay as they are.

A process that starts cold without the worker's `PYTEST_XDIST_WORKER` is left out.
"""

import ast
import builtins
import importlib.util
import json
import marshal
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from tests import coverage_record
from tests.rigs.paths import ROOT

FOLDER_VARIABLE = "COVERAGE_MARKS"
UNCHECKED_HASH = b"\1\0\0\0" + bytes(8)
"""The rest of the header of a .pyc file that Python uses without a look at its source (PEP 552)."""

MAP_MARKS = """
import builtins, mmap, os
try:
    fd = os.open("{folder}/marks-" + os.environ["PYTEST_XDIST_WORKER"], os.O_RDWR | os.O_CREAT)
except (KeyError, OSError):
    builtins.__ran__ = bytearray({size})
else:
    os.ftruncate(fd, {size})
    # mmap keeps a copy of the descriptor, which the product would take for a file of the job.
    copy = os.dup(fd)
    os.close(copy)
    builtins.__ran__ = mmap.mmap(fd, {size})
    os.close(copy)
    os.close(fd)
"""


def insert(statement, node):
    """Put a statement at the top of a module or function, below its docstring and __future__."""
    at = int(ast.get_docstring(node) is not None)
    while node.body[at:] and getattr(node.body[at], "module", "") == "__future__":
        at += 1
    (new,) = ast.parse(statement).body
    for part in ast.walk(new):
        part.lineno = part.end_lineno = getattr(node, "lineno", 1)
    node.body.insert(at, new)


def instrument(package, folder):
    """Write the package's bytecode with the marks. Returns the function that each mark is for."""
    trees = {path: ast.parse(path.read_text()) for path in sorted(package.rglob("*.py"))}
    names = []
    for path, tree in trees.items():
        for name, function in coverage_record.functions_in(tree):
            for node in list(ast.walk(function)):
                if isinstance(node, coverage_record.FUNCTIONS):
                    insert(f"__ran__[{len(names)}] = 1", node)
            names.append(f"{path.relative_to(package)}:{name}")
    mapping = MAP_MARKS.format(folder=folder, size=len(names))
    for path, tree in trees.items():
        # Some modules are loaded by their path, before the package.
        insert(f"try: __ran__\nexcept NameError: exec({mapping!r}, {{}})", tree)
        code = marshal.dumps(compile(tree, path, "exec", dont_inherit=True))
        cached = Path(importlib.util.cache_from_source(path))
        cached.parent.mkdir(exist_ok=True)
        cached.write_bytes(importlib.util.MAGIC_NUMBER + UNCHECKED_HASH + code)
    return names


def copy_checkout(copy):
    subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, copy], check=True)
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, copy / name)
    (ROOT / "build").mkdir(exist_ok=True)
    (copy / "build").symlink_to(ROOT / "build")


class Sampler:
    """The plugin of `--seconds-per-file`. It skips a file's other tests after that time."""

    def __init__(self, limit_s):
        self._limit_s = limit_s
        self._spent_s = Counter()

    def pytest_collection_modifyitems(self, items):
        """Under a time limit, one case of every test says more than all cases of the first."""
        files, num_cases, order = {}, Counter(), {}
        for item in items:
            num_cases[item.function] += 1
            order[item] = files.setdefault(item.path, len(files)), num_cases[item.function]
        items.sort(key=order.get)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        if self._spent_s[item.location[0]] > self._limit_s:
            pytest.skip("the file has used its time: SECONDS_PER_FILE=0 runs all its tests")

    def pytest_runtest_logreport(self, report):
        self._spent_s[report.location[0]] += report.duration


class Recorder:
    """The plugin in each pytest worker. It appends a line with the marks of each test."""

    def __init__(self, folder):
        self._marks = builtins.__ran__
        self._output = folder / f"tests-{os.getpid()}.jsonl"

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self):
        self._marks[:] = bytes(len(self._marks))

    def pytest_runtest_logreport(self, report):
        if report.when == "call" and not report.skipped:
            marked = [number for number, mark in enumerate(self._marks[:]) if mark]
            with self._output.open("a") as output:
                print(json.dumps([report.nodeid.partition("::")[0], marked]), file=output)


def pytest_addoption(parser):
    parser.addoption(
        "--seconds-per-file",
        type=float,
        default=0,
        help="Skip a file's other tests after this time.",
    )


def pytest_configure(config):
    if config.option.seconds_per_file:
        config.pluginmanager.register(Sampler(config.option.seconds_per_file))
    if FOLDER_VARIABLE in os.environ and hasattr(config, "workerinput"):
        import unbroken  # noqa: F401  (maps the marks)

        folder = Path(os.environ[FOLDER_VARIABLE])
        (folder / f"marks-{config.workerinput['workerid']}").chmod(0o666)
        config.pluginmanager.register(Recorder(folder))


def read_results(folder, names):
    found = defaultdict(set)
    for path in folder.glob("tests-*.jsonl"):
        for test, marked in map(json.loads, path.read_text().splitlines()):
            found[test].update(names[number] for number in marked)
    return found


def main(arguments):
    """Run pytest with these arguments, which include `-n`."""
    with (
        tempfile.TemporaryDirectory(prefix="checkout") as copy,
        tempfile.TemporaryDirectory(prefix="marks", dir="/dev/shm") as folder,
    ):
        for shared in (copy, folder):  # with the users of the tests' hosts
            os.chmod(shared, 0o755)
        copy_checkout(Path(copy))
        names = instrument(Path(copy, "unbroken"), folder)
        env = {"PYTHONPATH": copy, FOLDER_VARIABLE: folder}
        command = [sys.executable, "-m", "pytest", *arguments]
        try:
            return subprocess.run(command, cwd=copy, env=os.environ | env).returncode
        finally:  # an interrupted recording keeps what it has
            found = read_results(Path(folder), names)
            record = coverage_record.load() | found
            coverage_record.save({test: record[test] for test in record if (ROOT / test).exists()})
            print(f"Recorded {len(found)} files in {coverage_record.PATH.relative_to(ROOT)}.")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
