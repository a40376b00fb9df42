"""`unbroken check` tells an exact resume from lost state and from nondeterminism."""

import json
import signal
import subprocess
from types import SimpleNamespace

import pytest
import torch
from typer.testing import CliRunner

import unbroken
from tests.rigs.forked_ranks import engine
from tests.rigs.launch import start_job
from tests.rigs.warm import CHECKOUT
from unbroken.cli.app import app

pytestmark = pytest.mark.long


SCRIPT = """
import os, sys, torch, unbroken
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = unbroken.follow(sys.argv[1], model=model, optimizer=optimizer, log_to=f"jsonl:{sys.argv[1]}.jsonl", resume="must")
for counter, step in enumerate(run.steps(6)):
    optimizer.zero_grad()
    loss = model(torch.rand(2) + EXPRESSION).square()
    loss.backward()
    optimizer.step()
    run.step(loss)
open(sys.argv[1] + ".final", "w").close()
"""  # noqa: E501


@pytest.fixture(autouse=True)
def warm_launches(monkeypatch):
    def start(command, env, stderr, **_):
        if command[1] != "-m":  # an attached command, below its tracer
            return subprocess.Popen(command, env=env, stderr=stderr)
        process = start_job(*command[4:], env=env)
        return SimpleNamespace(
            poll=process.poll,
            terminate=lambda: process.send_signal(signal.SIGTERM),
            wait=lambda: (stderr.write(process.communicate()[1]), process.poll())[1],
        )

    monkeypatch.setattr(
        "unbroken.training.check.subprocess", SimpleNamespace(Popen=start, DEVNULL=None)
    )


def check(*args):
    result = CliRunner().invoke(app, ["check", "--json", *map(str, args)], catch_exceptions=False)
    return result.exit_code, json.loads(result.stdout)


@pytest.mark.parametrize(
    ("expression", "code", "verdict"),
    [
        ("counter", 1, "lost-state"),
        ("step", 0, "exact"),
        ("os.getpid() / 1e6", 1, "nondeterministic"),
    ],
)
def test_the_verdict_and_that_nothing_real_is_written(tmp_path, expression, code, verdict):
    (tmp_path / "train.py").write_text(SCRIPT.replace("EXPRESSION", expression))
    exit_code, result = check(tmp_path / "train.py", tmp_path / "run")
    assert (exit_code, result.get("verdict")) == (code, verdict), result
    assert (result["step"], result["variables"][:2]) == (
        (5, ["loss", "/model/parameters/bias"]) if code else (None, [])
    )
    assert [path.name for path in tmp_path.iterdir()] == ["train.py"]


PLAIN_LOOP = """
import multiprocessing, os, torch

def train(rank, results):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for step in range(20):
        optimizer.zero_grad()
        loss = model(torch.rand(2) + EXPRESSION).square()
        loss.backward()
        optimizer.step()
    results.put(loss.item())

if __name__ == "__main__":
    results = multiprocessing.get_context("spawn").SimpleQueue()
    START
"""


def check_attached(folder, expression="0", start="train(0, results)", steps=4):
    text = PLAIN_LOOP.replace("EXPRESSION", expression)
    (folder / "train.py").write_text(text.replace("START", start))
    return check("--steps", steps, "--attach", folder / "run", "--loops", folder / "train.py")


def test_I34_a_suspicion_is_named_as_in_the_certificate(tmp_path):
    code, result = check_attached(tmp_path, expression="results.empty()")
    assert (code, result.get("verdict"), result.get("resume")) == (1, "exact", "not verified"), (
        result
    )
    assert result["reasons"] == ["results could not be restored"]


@pytest.mark.parametrize("steps", [4, 24], ids=["the check ends the loop", "the loop ends"])
def test_a_parent_that_awaits_the_result_of_its_ranks_is_ended(tmp_path, monkeypatch, steps):
    monkeypatch.setattr("unbroken.training.check.PARENT_WAIT_S", 1)
    start = "torch.multiprocessing.spawn(train, (results,)); results.get()"
    code, result = check_attached(tmp_path, start=start, steps=steps)
    assert (code, result.get("verdict")) == (1, "exact"), result
    assert result["reasons"] == ["results could not be restored"]


def test_I33_an_error_of_the_restore_is_not_blamed_on_the_script(tmp_path):
    # A restart skips the step that sets the variable, and restores none with a computed name.
    expression = "int(os.environ['A' * 2] if step else os.environ.setdefault('A' * 2, '0'))"
    code, result = check_attached(tmp_path, expression=expression)
    assert code != 0 and "unbroken could not resume the job from step 2" in str(result), result


@pytest.mark.parametrize(
    ("name", "ranks"),
    [
        ("follow", 1),
        ("minimal", 3),
        ("gan", 1),
        ("fsdp", 2),
        ("hf", 1),
        ("lightning", 1),
        ("dcp", 2),
    ],
)
@pytest.mark.warm
def test_the_examples_are_exact(tmp_path, name, ranks):
    exit_code, result = check(
        "--nproc-per-node", ranks, f"{CHECKOUT}/examples/train_{name}.py", tmp_path / "run"
    )
    assert (exit_code, result.get("verdict")) == (0, "exact"), result
    assert [path.name for path in tmp_path.rglob("*")] == ["run-output"] * (name == "hf"), (
        "the Trainer makes its own output_dir"
    )


@pytest.mark.slow
@pytest.mark.parametrize("example", ["deepspeed", "deepspeed --memory", "megatron", "torchtitan"])
def test_the_engines_examples_are_exact(tmp_path, monkeypatch, example):
    name, *flags = example.split()
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    monkeypatch.setenv("PYTHONPATH", engine(name))
    exit_code, result = check(
        "--nproc-per-node", 2, f"{CHECKOUT}/examples/train_{name}.py", tmp_path / "run", *flags
    )
    assert (exit_code, result.get("verdict")) == (0, "exact"), result
    assert not list(tmp_path.iterdir())


ENDLESS = """
import itertools, sys, torch, unbroken
model = torch.nn.Linear(2, 1)
unbroken.Store(sys.argv[1] + "/pretrained").load(into=model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
state = {"model": model, "step": 0, SAVED}
store = unbroken.Store(sys.argv[1] + "/run", keep=1, copy_to=sys.argv[1] + "/copy")
if store.latest() is not None:
    store.load(into=state)
for state["step"] in itertools.count(state["step"] + 1):
    optimizer.zero_grad()
    model(torch.ones(2)).square().backward()
    optimizer.step()
    if state["step"] % 5 == 0:
        store.save(state["step"], state, wait=True)
"""


@pytest.mark.parametrize(
    ("saved", "code", "verdict"),
    [
        ('"optimizer": optimizer', 0, "exact"),
        pytest.param("", 1, "lost-state", marks=pytest.mark.long),
    ],
)
def test_a_store_script_is_checked_between_its_own_saves_and_only_reads_real_folders(
    tmp_path, saved, code, verdict
):
    (tmp_path / "train.py").write_text(ENDLESS.replace("SAVED", saved))
    for name, state in (("pretrained", torch.nn.Linear(2, 1)), ("run", {"unrelated": 1})):
        with unbroken.Store(tmp_path / name) as store:
            store.save(100, state)
    before = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}
    exit_code, result = check(tmp_path / "train.py", tmp_path)
    assert (exit_code, result.get("verdict")) == (code, verdict), result
    assert (result["resumed_from"], result["last_step"], result["step"]) == (
        5,
        10,
        10 if code else None,
    )
    assert {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")} == before
