"""The process of a hot standby."""

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import multiprocessing, os, subprocess, sys
from pathlib import Path
from types import SimpleNamespace
from unbroken.worker.standby.parking import Parking, Rules

def show():
    print(*(int(Path(f"/proc/{pid}/oom_score_adj").read_text()) for pid in (os.getpid(), child.pid)), flush=True)

Path("/proc/self/oom_score_adj").write_text(sys.argv[2])
order, (launcher, orders) = SimpleNamespace(env=dict(os.environ)), multiprocessing.Pipe()
parking = Parking(Rules(log=sys.argv[1]))
parking.begin(orders, lambda _: order, lambda _: None)
with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
    show()
    launcher.send_bytes(b"order")
    parking.is_promoted.wait()
    show()
"""  # noqa: E501


@pytest.mark.long
def test_the_oom_killer_prefers_a_standby_and_its_children_until_the_promotion(tmp_path):
    # Lowering it needs a privilege.
    usual = min(1000, int(Path("/proc/self/oom_score_adj").read_text()) + 7)
    out = subprocess.check_output(
        [sys.executable, "-c", SCRIPT, tmp_path / "log", str(usual)], text=True, timeout=60
    )
    assert out.splitlines() == ["1000 1000", f"{usual} {usual}"]
