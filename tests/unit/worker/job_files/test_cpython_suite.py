"""CPython's own tests of files give the plain results in every phase, with the hooks installed."""

import importlib.util
import json
import os
import subprocess
import sys

import pytest

from tests.rigs.paths import ROOT
from unbroken.patching.phase import ProcessPhase

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        not (importlib.util.find_spec("test") and importlib.util.find_spec("test.test_os")),
        reason="this Python lacks its `test` package; Debian has it in libpython3.X-testsuite",
    ),
]


def outcomes(folder, *phase):
    """Return the outcome of each test, and the tracebacks of the failures."""
    script = ROOT / "tests/scripts/cpython_file_tests.py"
    (folder / "tmp").mkdir()
    done = subprocess.run(
        [sys.executable, script, folder, *phase],
        env=os.environ | {"PYTHONPATH": str(ROOT), "TMPDIR": str(folder / "tmp")},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return json.loads((folder / "outcomes.json").read_text()), done.stdout


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    found, _ = outcomes(tmp_path_factory.mktemp("plain"))
    assert list(found.values()).count("passed") > 500
    return found


@pytest.mark.parametrize("phase", [phase.name for phase in ProcessPhase])
def test_the_hooks_change_no_result(plain, phase, tmp_path):
    found, tracebacks = outcomes(tmp_path, phase)
    assert not found.items() ^ plain.items(), tracebacks
