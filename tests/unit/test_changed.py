"""The choice of `make test-changed`."""

import re
import textwrap

import pytest

from tests import changed, coverage_record
from tests.changed import MODULE_LEVEL, PER_FUNCTION, Coverage, changed_functions
from tests.rigs.paths import ROOT

MODULE = textwrap.dedent('''
    """A module."""
    import os
    LIMIT = 1
    class Pool:
        size: int = 2
        def take(self):
            """Take one."""
            def inner():
                return 3
            return inner  # a comment
    def give():
        return 4
''')

RECORD = {
    "of_take": {"a/pool.py:Pool.take", "b/step.py:step"},
    "of_give": {"a/pool.py:give", "a/other.py:rare", "b/step.py:step"},
    "of_steps": {"b/step.py:step", "b/step.py:rare"},
    **{f"job_{number}": {"b/step.py:step", "c/job.py:run"} for number in range(20)},
}


def choose(*names):
    return changed.choose(dict.fromkeys(names, ""), {})


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("return 3", "return 5", ["Pool.take"]),
        ("return 4", "return 5", ["give"]),
        ("def give", "def hand", ["give", "hand"]),
        ("LIMIT = 1", "LIMIT = 5", [MODULE_LEVEL]),
        ("int = 2", "int = 5", [MODULE_LEVEL]),
        ("Take one", "Take it", []),
        ("a comment", "a note", []),
        ("import os", "import sys", []),
    ],
)
def test_an_edit_names_the_functions_whose_code_differs(old, new, expected):
    assert changed_functions(MODULE, MODULE.replace(old, new)) == expected


def test_a_function_chooses_the_files_that_have_run_it():
    assert Coverage(RECORD).tests_for("a/other.py", "rare") == {"of_give"}
    assert "of_take" in Coverage(RECORD).tests_for("a/pool.py", "Pool.take")


def test_a_function_that_all_run_chooses_only_the_closest_files():
    chosen = Coverage(RECORD).tests_for("b/step.py", "step")
    assert len(chosen) == PER_FUNCTION and "of_steps" in chosen


@pytest.mark.parametrize(
    ("module", "function"),
    [("a/pool.py", "new"), ("a/pool.py", MODULE_LEVEL), ("a/new/module.py", "new")],
)
def test_what_no_file_has_run_counts_for_its_module_or_package(module, function):
    assert Coverage(RECORD).tests_for(module, function) == {"of_take", "of_give"}


def test_a_file_without_a_record_is_chosen_by_any_change_of_code():
    source, test = "unbroken/core/ports.py", "tests/e2e/run/test_once.py"
    record = {"tests/e2e/engines/test_jax.py": {"core/ports.py:arm"}}
    assert test in changed.choose({source: ""}, record)
    assert changed.choose({source: (ROOT / source).read_text() + "# a note"}, record) == {}


def test_some_change_of_the_source_chooses_each_recorded_file():
    record = coverage_record.load()
    coverage = Coverage(record)
    modules = {function.partition(":")[0] for function in set().union(*record.values())}
    chosen = set().union(*(coverage.tests_for(module, MODULE_LEVEL) for module in modules))
    assert record and chosen == {test for test, functions in record.items() if functions}


def test_a_script_chooses_the_tests_that_reach_it_through_a_rig():
    chosen = choose("tests/scripts/rescued_job.py")
    assert "tests/e2e/rescue/test_one_node.py" in chosen
    assert "tests/e2e/engines/test_jax.py" not in chosen


def test_a_test_chooses_itself_and_a_page_or_a_deleted_test_nothing():
    test = "tests/e2e/run/test_once.py"
    assert choose(test, "README.md", "tests/e2e/run/test_deleted.py") == {test: [test]}


def test_a_file_of_a_stored_run_chooses_the_tests_that_name_its_folder():
    chosen = choose("tests/golden/pieces/megatron_core/run.json")
    assert "tests/e2e/trainers/test_loops_on_megatron.py" in chosen
    assert "tests/e2e/network/test_slurm.py" not in chosen


def test_the_rigs_and_benchmarks_that_the_long_tests_import_exist():
    """`make test` does not collect those files."""
    statement = re.compile(r"^from ((?:bench|tests)[\w.]*) import (\w+)", re.MULTILINE)
    missing = []
    for path in (ROOT / "tests").rglob("test_*.py"):
        for module, name in statement.findall(path.read_text()):
            place = ROOT.joinpath(*module.split("."))
            init = place / "__init__.py"
            is_there = place.with_suffix(".py").exists() or any(place.glob(f"{name}.py"))
            is_there = (
                is_there or (place / name).is_dir() or (init.exists() and name in init.read_text())
            )
            missing += [] if is_there else [f"{path.name}: {module}.{name}"]
    assert missing == []
