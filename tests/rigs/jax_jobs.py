"""Start JAX processes for tests.

JAX stays out of the test process, where its threads would make every later fork unsafe.
"""

import os
import subprocess
import sys

from tests.rigs.paths import ROOT

NO_TORCH = """
import runpy, sys
sys.modules["torch"] = None  # importing it now raises ModuleNotFoundError
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def jax_environment(devices=4):
    flags = "--xla_backend_optimization_level=0"  # compiles faster
    return os.environ | {
        "JAX_PLATFORMS": "cpu",
        "JAX_NUM_CPU_DEVICES": str(devices),
        "XLA_FLAGS": flags,
        "PYTHONPATH": str(ROOT),
    }


def start(script, *args, devices=4, **options):
    """Start a script in a process that cannot import torch."""
    command = [sys.executable, "-c", NO_TORCH, str(ROOT / script), *map(str, args)]
    return subprocess.Popen(
        command, env=jax_environment(devices), stdout=subprocess.PIPE, text=True, **options
    )


def output_of(process):
    try:
        output = process.communicate(timeout=240)[0]
    finally:
        process.kill()
    assert process.returncode == 0, output
    return output
