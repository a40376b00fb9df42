"""Choose the files whose long tests a change needs, and run them: `make test-changed`.

Each changed file adds to the choice:

1. A test file adds itself.
2. Another file of `tests` or `examples` adds the test files that name it, directly or through
   the rigs and scripts that name it. If there are none, it adds those of the nearest folder above.
   The files of a stored run count as its folder.
3. A source file adds test files by `tests/coverage_record.py`. Each changed function adds the files
   that have run it, but at most the `PER_FUNCTION` closest ones. A new function, a constant or a
   field counts for its whole module. Comments, docstrings and imports do not count.
4. A source file also adds the test files that are closest to it of all modules, and those that
   have no record yet. So every long test can be chosen.

The choice is a guess that saves hours. `make test-all` is the proof.
"""

import argparse
import ast
import re
import subprocess
import sys
from collections import Counter, defaultdict
from pathlib import Path, PurePosixPath

from tests import coverage_record
from tests.rigs.paths import ROOT, SCRIPTS

PER_FUNCTION = 6
"""Nearly every job runs the functions of a step, and a few jobs are enough to show their faults."""

MODULE_LEVEL = "<module>"
LONG_MARKS = r"mark\.(long|matrix|real\()"


def is_test(path):
    return path.match("test_*.py")


def code_of(source):
    """Return the syntax of each function, and that of all other statements under `MODULE_LEVEL`."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(getattr(node, "body", None), list):
            node.body = [statement for statement in node.body if has_effect(statement)]
    code = defaultdict(list)
    for name, function in list(coverage_record.functions_in(tree)):
        code[name].append(ast.dump(function))  # a property and its setter share their name
    for node in ast.walk(tree):
        if isinstance(getattr(node, "body", None), list):
            node.body = [one for one in node.body if not isinstance(one, coverage_record.FUNCTIONS)]
    return {**code, MODULE_LEVEL: [ast.dump(tree)]}


def has_effect(statement):
    is_docstring = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
    return not is_docstring and not isinstance(statement, ast.Import | ast.ImportFrom)


def changed_functions(before, after):
    """Compare two texts of a module. The result may include `MODULE_LEVEL`."""
    old, new = code_of(before), code_of(after)
    return sorted(name for name in {*old, *new} if old.get(name) != new.get(name))


class Coverage:
    """Answers which recorded test files are about a function.

    Each function has one point, which the files that run it share. A file is close to a module or
    a package if it has many points there: it runs code that few others do.
    """

    def __init__(self, record):
        self._runners = defaultdict(set)
        for test, functions in record.items():
            for function in functions:
                self._runners[function].add(test)
        self._points = defaultdict(Counter)
        for function, tests in self._runners.items():
            module = PurePosixPath(function.partition(":")[0])
            for place in (module, *module.parents):
                self._points[place].update(dict.fromkeys(tests, 1 / len(tests)))
        modules = sorted(place for place in self._points if place.suffix)
        self._closest_module = {
            test: max(modules, key=lambda module: self._points[module][test])
            for test, functions in record.items()
            if functions
        }

    def tests_for(self, module, function):
        """Return the test files for a change to a function. `module` is a path in `unbroken`."""
        module = PurePosixPath(module)
        places = [place for place in (module, *module.parents) if place in self._points]
        candidates = self._runners.get(f"{module}:{function}") or self._points[places[0]]

        def closeness(test):
            # Files that run the same few functions of a module differ in its package.
            return sum(self._points[place][test] / 10**up for up, place in enumerate(places[:2]))

        closest = sorted(sorted(candidates), key=closeness, reverse=True)[:PER_FUNCTION]
        return {*closest, *(test for test, own in self._closest_module.items() if own == module)}


def for_source(path, before, coverage):
    after = path.read_text(errors="replace") if path.exists() else ""
    functions = changed_functions(before, after) if path.suffix == ".py" else [MODULE_LEVEL]
    module = path.relative_to(ROOT / "unbroken")
    return {ROOT / test for name in functions for test in coverage.tests_for(module, name)}


def users_of(path, texts):
    """Return the files that import or start this one."""
    package = ".".join(path.parent.relative_to(ROOT).parts)
    # Nobody names a sitecustomize.py, but only its folder.
    name = path.parent.name if path.stem == "sitecustomize" else path.stem
    ways = [
        rf"{re.escape(package)}(\.| import .*\b){re.escape(name)}\b",
        rf'["/]{re.escape(path.name)}\b',
    ]
    if path.is_relative_to(SCRIPTS):
        ways += [f'"{re.escape(name)}"', rf"\n(from|import) {re.escape(name)}\b"]
    return {
        user for user, text in texts.items() if name in text and re.search("|".join(ways), text)
    }


def for_helper(path, texts):
    # A stored run is named as a whole.
    path = next((run for run in path.parents if (run / "run.json").exists()), path)
    reached, pending = {path}, [path]
    while pending:
        users = users_of(pending.pop(), texts) - reached
        reached |= users
        pending += [user for user in users if not is_test(user)]
    if found := list(filter(is_test, reached)):
        return found
    folders = (folder for folder in path.parents if folder.is_relative_to(ROOT / "tests"))
    return next(filter(None, (list(folder.glob("test_*.py")) for folder in folders)), [])


def choose(changed, record):
    """Return the test files to run, each with the changed files that have chosen it.

    `changed` has the earlier text of each changed file.
    """
    texts = {path: path.read_text() for path in (ROOT / "tests").rglob("*.py")}
    del texts[Path(__file__).resolve()]
    long_files = {path for path in filter(is_test, texts) if re.search(LONG_MARKS, texts[path])}
    unrecorded = long_files - {ROOT / test for test in record}
    coverage = Coverage(record)
    chosen = defaultdict(list)
    for name, before in changed.items():
        path = ROOT / name
        if name.startswith("unbroken/"):
            found = for_source(path, before, coverage)
            found |= unrecorded if found else set()
        elif not name.startswith(("tests/", "examples/")) or path == coverage_record.PATH:
            continue
        elif is_test(path):
            found = [path]
        else:
            found = for_helper(path, texts)
        for test in long_files.intersection(found):
            chosen[str(test.relative_to(ROOT))].append(name)
    return dict(sorted(chosen.items()))


def git(*words):
    done = subprocess.run(["git", *words], cwd=ROOT, stdout=subprocess.PIPE, text=True)
    if done.returncode:
        sys.exit(f"`git {' '.join(words)}` has failed. Name a commit with SINCE=")
    return done.stdout.splitlines()


def changed_since(base):
    """Return the files that differ from the last commit in common with `base`, and the new ones.

    A source file comes with its text at that commit.
    """
    (commit,) = git("merge-base", base, "HEAD")
    names = git("diff", "--name-only", "--no-renames", commit)
    names += git("ls-files", "--others", "--exclude-standard")
    sources = set(git("ls-tree", "-r", "--name-only", commit, "unbroken"))
    return {
        name: "\n".join(git("show", f"{commit}:{name}")) if name in sources else ""
        for name in names
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("base", help="the commit to compare with")
    parser.add_argument("pytest", nargs=argparse.REMAINDER, help="without it, only print")
    args = parser.parse_args()
    chosen = choose(changed_since(args.base), coverage_record.load())
    for test, causes in chosen.items():
        more = f" and {len(causes) - 1} more" if causes[1:] else ""
        print(f"{test}, for {causes[0]}{more}")
    print(f"The changes since {args.base} choose {len(chosen)} files.", flush=True)
    if not (chosen and args.pytest):
        return 0
    code = subprocess.run([*args.pytest, *chosen], cwd=ROOT).returncode
    no_tests_collected = 5
    return 0 if code == no_tests_collected else code


if __name__ == "__main__":
    sys.exit(main())
