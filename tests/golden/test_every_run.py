"""Every stored run in this folder opens, verifies and exports."""

import shutil
from pathlib import Path

import pytest

import unbroken
from unbroken.core.errors import Damaged

GOLDEN = Path(__file__).parent
RUNS = sorted(str(path.parent.relative_to(GOLDEN)) for path in GOLDEN.rglob("run.json"))
RAW_BYTES = ("v1/run", "v1b/run", "v4/run")
"""Their pieces come from `tests/rigs/store_run.py`, whose `/step` is an integer with a shape. No
release stores or exports such a piece. The tests of their formats read all their bytes.
"""


@pytest.mark.parametrize("name", RUNS)
def test_a_stored_run_opens_verifies_and_exports(name, tmp_path):
    run = unbroken.open(shutil.copytree(GOLDEN / name, tmp_path / "run"))
    assert run.steps() and run.verify().ok
    if name in RAW_BYTES:
        with pytest.raises(Damaged, match=r"/step: is a scalar \(py:int\) with a shape"):
            run.export(tmp_path / "out", optimizer=True)
    else:
        run.export(tmp_path / "out", optimizer=True)
        assert any((tmp_path / "out").iterdir())
