"""I32: each remedy that a failure can get is followed, and the job then finishes.

`FOLLOWED` names the test of each one. A new remedy needs a new row.
"""

import errno
import re
import signal
import sys
from typing import NamedTuple

import pytest

import unbroken
from tests.rigs.faulty_hardware import INFINIBAND, cuda
from tests.rigs.launch import run_job
from tests.rigs.launched import TRAINING_SCRIPT, WARM, launched
from tests.rigs.paths import ROOT
from tests.rigs.simulated_job import simulated
from tests.rigs.simulated_training import STEPS, committing_script
from tests.rigs.tiny_run import commits
from unbroken.cli.app import COMMANDS
from unbroken.core.errors import Refused
from unbroken.diagnosis import causes
from unbroken.diagnosis.causes import MORE_TIME, REMEDIES, Cause


class Fault(NamedTuple):
    """A simulated error or signal at one step, which lasts until a person removes its cause."""

    end: BaseException | signal.Signals
    step: int = 2


def specific(words):
    (remedy,) = {remedy for _, _, remedy in causes._SPECIFIC_REMEDIES if words in remedy}
    return remedy


def in_loader(error):
    """Give an error the frames of a DataLoader."""
    from torch.utils.data import DataLoader

    def collate(samples):
        raise error

    with pytest.raises(type(error)):
        list(DataLoader([0], collate_fn=collate))
    return error


REPAIRS = "unit/integrations/test_repairs.py::"
LASTING = "e2e/launcher/test_lasting_faults.py::"
HERE = "e2e/launcher/test_remedies.py::"
GLOO = "[gloo/transport/tcp/pair.cc:1] "

FOLLOWED = {
    REMEDIES["script"]: REPAIRS + "test_a_corrected_line_continues_with_the_same_command",
    REMEDIES["data"]: "e2e/trainers/test_repairs.py::test_a_bad_sample_is_removed_",
    REMEDIES["device_memory"]: REPAIRS + "test_another_micro_batch_",
    REMEDIES["host_memory"]: REPAIRS + "test_recomputation_and_other_workers_",
    REMEDIES["network"]: Fault(RuntimeError(INFINIBAND)),
    REMEDIES["storage"]: Fault(OSError(errno.ESTALE, "Stale file handle", "/data/0.bin")),
    REMEDIES["service"]: Fault(ConnectionError("503 Server Error for url: https://hub.example")),
    REMEDIES["timeout"]: Fault(RuntimeError(f"{GLOO}Timed out waiting 9ms for recv")),
    REMEDIES["peer"]: Fault(RuntimeError(f"{GLOO}Connection closed by peer")),
    REMEDIES["device"]: Fault(RuntimeError(cuda("an illegal memory access was encountered"))),
    REMEDIES["node"]: LASTING + "test_a_broken_node_0_is_replaced_",
    REMEDIES["hang"]: HERE + "test_more_time_for_the_watchdog",
    REMEDIES["slow_rank"]: HERE + "test_more_time_for_our_collectives",
    REMEDIES["device_hang"]: HERE + "test_a_device_that_hung_is_repaired",
    REMEDIES["mismatch"]: HERE + "test_all_ranks_call_the_same_collectives",
    REMEDIES["refused"]: Fault(Refused("Undo the change.")),
    REMEDIES["unknown"]: Fault(signal.SIGSEGV),
    MORE_TIME["hang_timeout"]: HERE + "test_more_time_for_the_watchdog",
    MORE_TIME["collective_timeout"]: HERE + "test_more_time_for_our_collectives",
    MORE_TIME["process_group"]: HERE + "test_more_time_for_the_process_group",
    specific("--shm-size"): Fault(RuntimeError("unable to write to file </torch_1_2>")),
    specific("ulimit -l"): Fault(RuntimeError("ibv_reg_mr failed: Cannot allocate memory")),
    specific("ulimit -n"): Fault(OSError(errno.EMFILE, "Too many open files")),
    specific("ulimit -u"): Fault(RuntimeError("can't start new thread")),
    specific("num_workers=0"): Fault(RuntimeError("DataLoader worker (pid 7) exited unexpectedly")),
    specific("bf16 off"): Fault(ValueError("Your setup doesn't support bf16/gpu.")),
    specific("quota is full"): Fault(OSError(errno.ENOSPC, "No space left on device")),
    specific("memory-mapped"): Fault(signal.SIGBUS),
    specific("TRITON_CACHE_DIR"): Fault(OSError(errno.ESTALE, "Stale file handle", "/.triton/k")),
    specific("Fabric Manager"): Fault(RuntimeError("Error 802: system not yet initialized")),
    specific("visible devices"): Fault(RuntimeError("Found no NVIDIA driver on your system")),
    causes.REPLACE_PART: HERE + "test_a_broken_device_is_repaired_or_gets_a_spare",
    REMEDIES["unbroken"]: "e2e/trainers/test_step_down.py::test_weights_that_cannot_be_restored_",
    causes.AFTER_RESTORE: "unit/integrations/loops/test_way_out.py::test_no_step_is_skipped_and_",
    causes.EVERY_BATCH: Fault(in_loader(RuntimeError("no padding token")), step=1),
    causes.MEMORY_BETWEEN_STEPS: HERE + "test_smaller_batches_in_the_evaluation",
    causes.SKIP: "e2e/follow/test_bad_steps.py::test_an_unchanged_trainer_job_on_three_ranks_",
}
"""A `Fault`, or how the name of a test begins."""

FAULTS = {remedy: row for remedy, row in FOLLOWED.items() if isinstance(row, Fault)}


def test_each_remedy_has_a_row():
    texts = {text for name, text in vars(causes).items() if name.isupper() and type(text) is str}
    remedies = {text for text in texts if text.endswith(".")}
    remedies |= {*REMEDIES.values(), *MORE_TIME.values()}
    remedies |= {remedy for _, _, remedy in causes._SPECIFIC_REMEDIES}
    assert set(FOLLOWED) == remedies


def test_the_tests_and_commands_that_are_named_exist():
    for row in FOLLOWED.values():
        if isinstance(row, str):
            file, name = row.split("::")
            assert f"\ndef {name}" in (ROOT / "tests" / file).read_text(), row
    known = {"health"}.union(*COMMANDS.values())
    assert set(re.findall(r"`unbroken (\w+)", " ".join(FOLLOWED))) <= known


def launch_simulated(folder, directory, fault=lambda worker, step: None, devices="0"):
    """Return the exit code, the last failure's remedy, and the number of steps that were begun."""
    begun = []

    def step(worker, number):
        begun.append(number)
        return fault(worker, number)

    folder.mkdir()
    env = {"UNBROKEN_OUTAGE_TIMEOUT_S": "2", "CUDA_VISIBLE_DEVICES": devices}
    with simulated(folder, committing_script(directory, step), "--max-restarts 1", env=env) as job:
        code = job.finish().exit_code
    failures = job.launchers["a"].launcher.history
    return code, Cause.of(failures[-1], "a").remedy if failures else "", begun


def assert_finished(directory):
    assert commits(directory)[-1].step == STEPS and unbroken.open(directory).verify().ok


@pytest.mark.matrix(quick=3)
@pytest.mark.usefixtures("runtime")
@pytest.mark.parametrize("remedy", FAULTS, ids=lambda remedy: remedy[:40])
def test_the_same_command_continues_once_the_cause_is_gone(tmp_path, directory, remedy):
    end, failing_step = FAULTS[remedy]

    def fault(worker, step):
        if step != failing_step:
            return None
        if isinstance(end, signal.Signals):
            return -end
        raise end

    code, advised, _ = launch_simulated(tmp_path / "first", directory, fault)
    assert code and advised.startswith(remedy)
    code, _, begun = launch_simulated(tmp_path / "second", directory)
    assert (code, begun) == (0, list(range(failing_step, STEPS + 1)))
    assert_finished(directory)


@pytest.mark.usefixtures("runtime")
@pytest.mark.parametrize("has_spare", [False, True], ids=["repaired", "spare"])
def test_a_broken_device_is_repaired_or_gets_a_spare(tmp_path, directory, has_spare):
    def fault(worker, step):
        if step >= 2 and worker.device == "0":
            raise RuntimeError(cuda("uncorrectable ECC error encountered"))

    code, advised, _ = launch_simulated(tmp_path / "first", directory, fault)
    assert (code, advised) == (5, causes.REPLACE_PART.format("device 0 of host-a"))
    repair = {"fault": fault, "devices": "0,1"} if has_spare else {}
    assert launch_simulated(tmp_path / "second", directory, **repair)[0] == 0
    assert_finished(directory)


def launch_toy(folder, script, *flags, **env):
    """Return the exit code and the output of a job that is not restarted."""
    with launched(folder, script, *WARM, "--max-restarts", "0", *flags, env=env) as job:
        return job.wait(120), job.stderr


def setting_in(output):
    (name, value), *_ = re.findall(r"as with (UNBROKEN_\w+)=(\w+)\.", output)
    return {name: value}


@pytest.mark.long
@pytest.mark.deadline
def test_more_time_for_the_watchdog(tmp_path):
    script = "def fail(step):\n    time.sleep(8 * (step == 7))\n" + TRAINING_SCRIPT
    code, output = launch_toy(tmp_path, script, UNBROKEN_HANG_TIMEOUT="1s")
    assert code == 5 and f"{REMEDIES['hang']} {MORE_TIME['hang_timeout']}" in output, output
    code, output = launch_toy(tmp_path, script, **setting_in(output))
    assert code == 0 and "Resumed from step" in output, output


@pytest.mark.long
@pytest.mark.deadline
def test_a_device_that_hung_is_repaired(tmp_path):
    script = """
from unbroken.diagnosis import evidence
from unbroken.training import watchdog_client
watchdog_client.take_sample = lambda thread, **_: evidence.take_sample(thread, has_accelerator=True)
class Loss:
    item = staticmethod(time.sleep)
def fail(step):
    Loss.item(60 * ((step, RANK) == (7, 1) and not os.path.exists(FOLDER + "/repaired")))
"""
    job = (tmp_path, script + TRAINING_SCRIPT, "--nproc-per-node", "2")
    code, output = launch_toy(*job, UNBROKEN_HANG_TIMEOUT="2s")
    assert code == 5 and REMEDIES["device_hang"] in output, output
    (tmp_path / "repaired").touch()
    code, output = launch_toy(*job)
    assert code == 0 and "Resumed from step" in output, output


@pytest.mark.long
def test_more_time_for_our_collectives(tmp_path):
    """The option's lowest value is 5 minutes, so the toy's clock runs 60 times as fast."""
    script = """
from unbroken.training.collectives import exchange
new_group = exchange.new_group
exchange.new_group = lambda *args, **more: new_group(*args[:4], args[4] / 60, **more)
def fail(step):
    end_s = time.monotonic() + 14 * ((step, RANK) == (7, 1))
    while time.monotonic() < end_s:
        pass
"""
    job = (tmp_path, script + TRAINING_SCRIPT, "--nproc-per-node", "2")
    code, output = launch_toy(*job, UNBROKEN_COLLECTIVE_TIMEOUT="5m")
    assert code == 5 and MORE_TIME["collective_timeout"] in output, output
    code, output = launch_toy(*job, **setting_in(output))
    assert code == 0 and "Resumed from step" in output, output


ATTACHED = """
import datetime, os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
{set_up}
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(8):
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    {in_step}
    optimizer.step()
"""


def launch_attached(folder, *, set_up="", in_step="", **env):
    """Run a plain loop on two ranks below torchrun, with one restart."""
    (folder / "train.py").write_text(ATTACHED.format(set_up=set_up, in_step=in_step))
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    flags = ["--attach", "run", "--loops", "--max-restarts", "1"]
    command = [*torchrun, "--nproc-per-node", "2", "train.py"]
    ended = run_job(*flags, "--", *command, cwd=folder, env=env, code=None)
    return ended.returncode, ended.stderr


@pytest.mark.long
def test_more_time_for_the_process_group(tmp_path):
    prepare = (
        "group = dist.new_group(timeout=datetime.timedelta(seconds={}))\n"
        "time.sleep(10 * (rank == 0))\ndist.barrier(group)"
    )
    code, output = launch_attached(tmp_path, set_up=prepare.format(3))
    assert code == 5 and MORE_TIME["process_group"] in output, output
    assert "UNBROKEN_HANG_TIMEOUT" not in output and "may overwrite" not in output
    code, output = launch_attached(tmp_path, set_up=prepare.format(60))
    assert code == 0, output


@pytest.mark.long
@pytest.mark.deadline
def test_a_collective_of_another_size_is_named_before_gloo_aborts(tmp_path):
    average = "dist.all_reduce(torch.ones(1000 if (step, rank) == (5, 1) else 2))"
    code, output = launch_attached(tmp_path, in_step=average, UNBROKEN_HANG_TIMEOUT="2s")
    assert code == 5 and REMEDIES["mismatch"] in output, output
    assert "called all_reduce of" in output, output


@pytest.mark.long
@pytest.mark.deadline
def test_all_ranks_call_the_same_collectives(tmp_path):
    extra = "if (step, rank) == (5, 1): dist.barrier()\n    "
    average = "dist.all_reduce(torch.ones(1))"
    code, output = launch_attached(tmp_path, in_step=extra + average, UNBROKEN_HANG_TIMEOUT="2s")
    assert code == 5 and REMEDIES["mismatch"] in output, output
    seconds = re.search(r"Resumed from step .*, (\d+) s after the failure", output)
    assert int(seconds[1]) >= 2, "the hang itself counts"
    code, output = launch_attached(tmp_path, in_step=average)
    assert code == 0 and "Resumed from step" in output, output


@pytest.mark.long
def test_smaller_batches_in_the_evaluation(tmp_path):
    script = TRAINING_SCRIPT + (
        "    if batch.step == 12 and int(os.environ['EVAL_BATCH']) > 4:\n"
        "        with run.eval():\n"
        "            raise torch.OutOfMemoryError('CUDA out of memory.')\n"
    )
    script = "fail = int\n" + script
    code, output = launch_toy(tmp_path, script, EVAL_BATCH="8")
    assert code == 5 and causes.MEMORY_BETWEEN_STEPS in output, output
    code, output = launch_toy(tmp_path, script, EVAL_BATCH="4")
    assert code == 0 and "Resumed from step" in output, output


@pytest.mark.long
def test_a_refusal_below_torchrun_is_printed_once(tmp_path):
    assert launch_attached(tmp_path)[0] == 0
    code, output = launch_attached(
        tmp_path, set_up="torch.nn.Linear = lambda *_: torch.nn.PReLU(1)"
    )
    lines = output.splitlines()
    (refusal,) = (line for line in lines if line.startswith("unbroken: ERROR: "))
    assert code == 4 and output.count(refusal.removeprefix("unbroken: ERROR: ")[:60]) == 1, output
    assert not re.search("Traceback|Refused|LayoutMismatch", output), output
