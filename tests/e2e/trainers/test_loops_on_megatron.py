"""`--loops` protects a loop of any program on Megatron-Core. It runs on CPUs through
`cuda_on_cpu`.
"""

import ast
import os
import re
import shutil

import pytest

import unbroken
from tests.rigs.attached import Job
from tests.rigs.loop_scripts import LOOPS, loop_results
from tests.rigs.paths import ROOT
from tests.rigs.stacks import megatron_path
from tests.stacks.comparison import STEP_S, strike, weights

pytestmark = pytest.mark.long

SCRIPT = LOOPS / "on_megatron_core.py"


def start(folder, ranks, *arguments, attach=None, script=SCRIPT):
    command = ["torchrun", "--standalone", "--nproc-per-node", ranks, script]
    env = {
        "SABOTAGE_CUDA_ON_CPU": "1",
        "SABOTAGE_UPDATES": "1",
        "SABOTAGE_STEP_S": "0" if attach is None else str(STEP_S),
        "TORCH_COMPILE_DISABLE": "1",
        "UNBROKEN_LOSE_AT_MOST": None,
    }
    path = [os.environ.get("MEGATRON_LM") or megatron_path()]
    return Job(folder, [*command, *arguments], attach=attach, env=env, path=path)


@pytest.mark.parametrize(
    ("ranks", "tensor", "pipeline", "optimizer"),
    [(3, 1, 1, "distributed"), (4, 2, 2, "constant"), (2, 2, 1, "torch")],
)
def test_I13_three_kills_end_in_the_plain_bits(tmp_path, ranks, tensor, pipeline, optimizer):
    layout = ranks, tensor, pipeline, optimizer
    plain = start(tmp_path / "plain", *layout).finish()
    job = start(tmp_path / "job", *layout, attach=["--loops"])
    try:
        strike(job, 15)
    finally:
        job.finish()
    assert weights(job.folder) == weights(plain.folder) and loop_results(job) == loop_results(plain)
    assert job.outcome["restarts"] == 3 and "inexact" not in job.errors
    if optimizer != "torch":
        assert "unbroken: WARNING" not in job.errors
        assert unbroken.open(job.run).export(tmp_path / "exported").step == 15


def test_a_stored_run_that_has_megatrons_globals_as_the_scripts_stops_with_a_remedy(tmp_path):
    shutil.copytree(ROOT / "tests/golden/pieces/megatron_core_0.3.0", tmp_path / "run")
    job = start(tmp_path, 1, 1, 1, "torch", attach=["--loops"]).finish(4)
    assert "0.5.0 or earlier" in job.errors and "UNBROKEN_START_FROM=" in job.errors


def test_a_stored_run_resumes(tmp_path):
    """SIGTERM has stopped it. Another CPU may round the first steps differently.

    The run depends on the code of the script and of Megatron-Core.
    """
    layout = 2, 1, 1, "distributed"
    plain = start(tmp_path / "plain", *layout).finish()
    shutil.copytree(ROOT / "tests/golden/pieces/megatron_core", tmp_path / "job/run")
    job = start(tmp_path / "job", *layout, attach=["--loops"]).finish()
    assert "Resumed from step 4 " in job.errors
    warnings = [line for line in job.errors.splitlines() if "unbroken: WARNING" in line]
    assert all("may differ: environment/" in line for line in warnings), "older libraries wrote it"
    got, expected = (ast.literal_eval((one.folder / "out-0").read_text()) for one in (job, plain))
    assert got == pytest.approx(expected, abs=1e-3)


@pytest.mark.parametrize(
    ("flags", "optimizer", "warning"),
    [
        (["--no-loops"], "distributed", "no trainer to attach to"),
        (["--loops"], "sgd", "cannot take snapshots of Megatron-Core with --optimizer sgd"),
        (["--loops"], "two", "cannot take snapshots of Megatron-Core with several optimizers"),
    ],
)
def test_a_job_without_snapshots_says_so(tmp_path, flags, optimizer, warning):
    job = start(tmp_path, 1, 1, 1, optimizer, attach=flags).finish()
    assert job.errors.count(warning) == 1 and loop_results(job)


RESIZABLE = {
    "iter(endless(loader))": "iter(loader)",
    "torch.randint(32, (22, LENGTH + 1), generator=data)": "torch.randint(32, (128, LENGTH + 1))",
    "shuffle=True, generator=data": "sampler=torch.utils.data.DistributedSampler(texts)",
    "    trainer = Trainer(config, kind)\n": """    trainer = Trainer(config, kind)
    for wrapper in trainer.optimizer.chained_optimizers:
        @wrapper.optimizer.register_step_post_hook
        def print_rate(inner, *_):
            print(f"rate {trainer.iteration} {inner.param_groups[0]['lr']}\\n", end="", flush=True)
""",
}
"""Edits that give the script a standard sampler, and print the rate that each update uses."""


def test_batch_scaling_reaches_the_optimizer_inside_megatrons(tmp_path, monkeypatch):
    script = SCRIPT.read_text()
    for old, new in RESIZABLE.items():
        assert old in script
        script = script.replace(old, new)
    (tmp_path / "train.py").write_text(script)
    monkeypatch.setenv("UNBROKEN_BATCH_SCALING", "linear")
    options = {"attach": ["--loops"], "script": tmp_path / "train.py"}
    first = start(tmp_path, 1, 1, 1, "constant", **options)
    first.wait_for(lambda: "rate 1 " in first.output, "its second step")
    first.process.terminate()
    first.finish(143)
    second = start(tmp_path, 2, 1, 1, "constant", **options).finish()
    rates = {int(step): float(lr) for step, lr in re.findall(r"rate (\d+) (\S+)\n", second.output)}
    assert rates and 0 not in rates
    assert rates == pytest.approx({step: 2 * 0.01 * 0.9**step for step in rates})
