"""The choice of `make test-changed`."""

import re

from tests.changed import SCENARIOS, choose, expand
from tests.rigs.paths import ROOT


def test_each_row_names_source_and_tests_that_exist():
    for start, patterns in SCENARIOS.items():
        assert (ROOT / "unbroken" / start).exists(), start
        assert [pattern for pattern in patterns.split() if not expand(pattern)] == []


def test_a_source_file_chooses_only_its_longest_row():
    changed = "unbroken/integrations/jax/deleted.py"
    scenarios = {test: why for test, why in choose([changed]).items() if "/e2e/" in test}
    assert scenarios == {"tests/e2e/engines/test_jax.py": [changed]}


def test_a_script_chooses_the_tests_that_reach_it_through_a_rig():
    chosen = choose(["tests/scripts/rescued_job.py"])
    assert "tests/e2e/rescue/test_one_node.py" in chosen
    assert "tests/e2e/engines/test_jax.py" not in chosen


def test_a_test_chooses_itself_and_a_page_or_a_deleted_test_nothing():
    test = "tests/e2e/run/test_once.py"
    assert choose([test, "README.md", "tests/e2e/run/test_deleted.py"]) == {test: [test]}


def test_a_file_of_a_stored_run_chooses_the_tests_that_name_its_folder():
    chosen = choose(["tests/golden/pieces/megatron_core/run.json"])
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
