"""Runs with pieces that format 7 gained later: state per rank, ZeRO partitions, tensor subclasses
and opaque extra state.

Each is restored into a job with other initial values and takes no step, so the expected digests
hold on any CPU. `pytest tests/golden/test_pieces.py --pin` writes the runs that are missing.
"""

import contextlib
import json
import shutil
from pathlib import Path

import pytest
import torch

import unbroken
from tests.rigs.extra_state import DelayedScaling
from tests.rigs.forked_ranks import Jobs, starts
from tests.rigs.odd_tensors import quantized, transparent
from tests.rigs.tiny_run import end_agent
from unbroken.training.own_loops.own_loop import content_digest

GOLDEN = Path(__file__).parent / "pieces"


@pytest.fixture
def check(request, tmp_path):
    def check(name, write, restore):
        """Both functions take a run folder, and return a digest of their final state."""
        if request.config.option.pin and not (GOLDEN / name).exists():
            expected = write(tmp_path / "new")
            end_agent(tmp_path / "new")
            unbroken.open(tmp_path / "new").prune(keep=1)
            shutil.copytree(
                tmp_path / "new",
                GOLDEN / name,
                ignore=shutil.ignore_patterns(".*", "*.log", "writer.json", "metrics*"),
            )
            (GOLDEN / f"{name}.txt").write_text(expected)
        folder = shutil.copytree(GOLDEN / name, tmp_path / "run")
        assert restore(folder) == (GOLDEN / f"{name}.txt").read_text()
        assert starts(folder)[-1][1] == "disk"

    return check


# The folder was written with one CPU and one Python, and a restore computes nothing.
@pytest.mark.filterwarnings("ignore:.*differ. environment/")
def test_tensor_subclasses_and_opaque_state(check):
    def train(folder, seed):
        torch.manual_seed(seed)
        model = DelayedScaling("pickle")
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        model.register_buffer("mirror", transparent((2, 3)))
        model.register_buffer("table", quantized((2, 3)))
        run = unbroken.follow(folder, model=model, optimizer=optimizer)
        for _ in run.steps(2):
            model(torch.randn(2, 4)).square().mean().backward()
            optimizer.step()
        return content_digest(
            [model.weight, model.amax, model.mirror.plain, model.table.codes, model.table.scale]
        )

    check("subclasses", lambda folder: train(folder, 0), lambda folder: train(folder, 1))


@pytest.fixture(scope="module")
def own_state():
    with contextlib.closing(Jobs("own_state", "torch")) as jobs:
        yield jobs


@pytest.mark.long
@pytest.mark.parametrize("script", ["extras", "divided_optimizer", "never_reduced"])
def test_state_per_rank(check, own_state, script):
    def train(folder, seed):
        return own_state.run(folder, 2, script=script, driver="follow", steps=3, seed=seed)

    check(script, lambda folder: train(folder, 0), lambda folder: train(folder, 1))


@pytest.fixture(scope="module")
def deepspeed():
    with contextlib.closing(Jobs("deepspeed_loops", "deepspeed", DS_ACCELERATOR="cpu")) as jobs:
        yield jobs


@pytest.mark.long
@pytest.mark.parametrize("setup", ["zero3", "zero2 blockwise"])
def test_zero_partitions(check, deepspeed, setup):
    def train(folder, more=""):
        return json.loads(deepspeed.run(folder, 3, loop="follow", setup=setup + more))["weights"]

    check(setup.replace(" ", "_"), train, lambda folder: train(folder, " idle"))
