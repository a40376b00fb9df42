"""An example under ckpt-chaos, which others have written: ended at any file event of its saves, it
goes on to the same bits.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.rigs.ports import reserve_port

pytestmark = pytest.mark.long


ROOT = Path(__file__).resolve().parents[2]
POINTS = 40
NEWEST = (
    "import sys, unbroken; newest = unbroken.open(sys.argv[1]).steps()[-1]; print(newest.step, "
    "newest.state_root)"
)


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_I1_I9_ckpt_chaos_finds_no_way_to_harm_an_example(tmp_path: Path) -> None:
    pytest.importorskip("ckpt_chaos", reason="pip install ckpt-chaos")
    port = reserve_port()
    job = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    command = [
        sys.executable,
        "-m",
        "ckpt_chaos",
        "run",
        "--max-points",
        str(POINTS),
        "--work",
        str(tmp_path),
        "--timeout",
        "300",
    ]
    command += ["--result-cmd", f"{sys.executable} -c '{NEWEST}' {{out}}/run"]
    command += ["--", sys.executable, str(ROOT / "examples" / "train_dcp.py"), "{out}/run"]
    done = subprocess.run(
        command, env={**os.environ, **job}, cwd=ROOT, capture_output=True, text=True, check=False
    )
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    events = re.search(r"(\d+) file events", done.stdout)
    assert events is not None and int(events[1]) > 100, "it saw the saves"
