"""Run a command on emulated GPUs: `python -m tests.rigs.cuda python train.py`."""

import os
import subprocess
import sys
import tempfile

from tests.rigs.cuda import environment

with tempfile.TemporaryDirectory(prefix="gpus", dir="/dev/shm") as folder:
    variables = os.environ | environment(os.environ.get("CUDA_EMULATOR_DIR", folder))
    variables = {name: value for name, value in variables.items() if value is not None}
    sys.exit(subprocess.run(sys.argv[1:] or ["true"], env=variables).returncode)
