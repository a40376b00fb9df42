"""A loop that imports a module in one of its iterations."""

import sys

import pytest

from tests.rigs.scripts_in_process import Script
from unbroken.core.errors import Refused

MODULE = """
import random
from random import uniform
count, seen, rng, table = 0, [], random.Random(0), None
def constant():
    return 1
def cached():
    global table
    table = table or {"scale": 2}
    return table["scale"]
def counted():
    global count
    count += 1
    return count
"""

LOOP = """
from unbroken.integrations.loops.importer import hooked_code
hooked_code(str(folder / "late.py"))  # as the import system would
shift = 0
for step in range(15):
    if step % 4 == 0:
        {statements}
    update(torch.randn(4, 8) + shift)
"""


@pytest.fixture
def resume(tmp_path, monkeypatch):
    """Return a function that tells whether a resume is exact, and the certificate's verdict."""
    (tmp_path / "late.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)

    def run(statements):
        script = Script(tmp_path, LOOP.format(statements=statements))
        results = []
        for start in (script.plain, lambda: script.attached(fail_after=7), script.attached):
            results.append(start())
            sys.modules.pop("late", None)
        return results[0] == results[-1], script.verdict()

    return run


@pytest.mark.parametrize(
    "statements",
    [
        "from late import constant; shift += constant()",
        "import late as other; shift += other.cached()",
        "import late; shift += late.uniform(0, 1)",
        "import xml.dom; shift += xml.dom.SYNTAX_ERR",
    ],
)
def test_a_name_that_is_imported_before_each_use_gets_no_warning(resume, capsys, statements):
    assert resume(statements) == (True, "verified")
    assert "WARNING" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("statements", "name"),
    [
        ("from late import counted; shift += counted()", "late.count"),
        ("from late import seen; seen.append(1); shift += len(seen)", "late.seen"),
        ("import late; shift += late.rng.random()", "late.rng"),
    ],
)
def test_state_in_a_module_that_the_loop_imports_stops_the_resume(resume, capsys, statements, name):
    with pytest.raises(Refused, match=f"{name} could not be restored"):
        resume(statements)
    assert f"WARNING: {name} cannot be saved, so a restart would stop" in capsys.readouterr().err
