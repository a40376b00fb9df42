"""The launcher with scripts that know nothing of unbroken."""

import subprocess
import sys

import pytest

from tests.rigs.launch import TIMEOUT_S, start_job

pytestmark = pytest.mark.long


def launch(tmp_path, code, *flags, **env):
    (tmp_path / "script.py").write_text(code)
    process = start_job(*flags, tmp_path / "script.py", env=env)
    return process.communicate()


@pytest.mark.parametrize(
    ("variable", "printed", "is_cold"), [("MODE", "fast", True), ("UNRELATED", "None", False)]
)
def test_a_variable_set_before_a_preloaded_import_takes_effect(
    tmp_path, variable, printed, is_cold
):
    code = (
        f"import os\nos.environ['{variable}'] = 'fast'\nfrom tests.scripts.reads_environment "
        "import MODE\nprint(MODE)"
    )
    out, err = launch(tmp_path, code, "--preload", "tests.scripts.reads_environment")
    assert (out.strip(), "without the warm fork server" in err) == (printed, is_cold)


def test_restarting_a_script_without_a_run_warns_once(tmp_path):
    _, err = launch(tmp_path, "raise RuntimeError", "--max-restarts", "2")
    assert err.count("may overwrite that checkpoint. Pass --max-restarts 0") == 1


@pytest.mark.parametrize("is_set", [True, False])
def test_a_variable_that_is_set_after_import_torch_reaches_the_compiler(tmp_path, is_set):
    code = f"""
import os, sys, psutil, torch
was_preloaded = "torch._dynamo" in sys.modules
if {is_set}:
    os.environ["TORCH_COMPILE_DISABLE"] = "1"
import torch._dynamo
print(was_preloaded, torch._dynamo.config.disable)
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    server = min(psutil.Process().parent().children(), key=psutil.Process.create_time)
    server.wait(120)  # until its successor takes over
    os.kill(os.getpid(), 9)
"""
    (tmp_path / "script.py").write_text(code)
    # Cold, because the tests' warm server has imported the compiler.
    command = [sys.executable, "-m", "unbroken", "run", tmp_path / "script.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=True)
    assert done.stdout.splitlines() == [f"False {is_set}", f"{not is_set} {is_set}"], done.stderr


def test_a_restart_skips_the_libraries_that_the_script_imported(tmp_path):
    code = """
import os, sys, time
print("mailbox" in sys.modules)
import mailbox, psutil
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    server = min(psutil.Process().parent().children(), key=psutil.Process.create_time)
    server.wait(60)  # until its successor takes over
    os.kill(os.getpid(), 9)
"""
    out, err = launch(tmp_path, code)
    assert out.split() == ["False", "True"], err
