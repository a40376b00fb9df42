"""What must hold on any kind of device: the CPU, the accelerator that torch shows here, if any, and
a stand-in for one of a vendor's.

How to run this on a device of yours is in CONTRIBUTING.md.
"""

from __future__ import annotations

import contextlib
import copy
import os
import shutil
import subprocess
import sys
import weakref
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import unbroken
from tests.rigs.device import Waits
from tests.rigs.device_kinds import ACCELERATORS, ANY_ACCELERATOR
from tests.rigs.launch import finish
from tests.rigs.paths import ROOT
from tests.rigs.standin.install import install
from tests.rigs.tiny_run import Tiny, commits, open_run, samples
from tests.rigs.torture_runs import launch, reference
from unbroken.data.plain import PlainLoader
from unbroken.state.environment import kernel_settings, versions
from unbroken.state.finite import fault_of
from unbroken.state.rng import RngState
from unbroken.state.tensors import DTYPES
from unbroken.store.packs import loading
from unbroken.training.bad_steps import BadSteps
from unbroken.training.config import configure
from unbroken.training.run_loop.step.live_buffers import tensor_bytes
from unbroken.training.session.metrics import Metrics
from unbroken.worker.forkserver import preloading

pytestmark = pytest.mark.usefixtures("runtime")


@pytest.fixture(params=["cpu", *ACCELERATORS])
def device(request: pytest.FixtureRequest) -> torch.device:
    """The last of its kind, while the first is the current one."""
    return torch.device(
        request.param, 0 if request.param == "cpu" else torch.accelerator.device_count() - 1
    )


@pytest.mark.long
def test_tensors_of_every_form_and_type_come_back_bit_for_bit(
    device: torch.device, tmp_path: Path
) -> None:
    # A NaN, -0.0, a denormal, infinity.
    odd = torch.tensor([0x7FC01234, -(2**31), 1, 0x7F800000], dtype=torch.int32).view(torch.float32)
    table = torch.randn(7, 3).to(device)
    state = {
        "uneven": table,
        "odd": odd.to(device),
        "a number": torch.tensor(2.5, device=device),
        "empty": torch.zeros(0, 3, device=device),
        "transposed": table.t(),
        "every second": table[1::2, :2],
    } | {name: torch.arange(5).to(dtype).to(device) for name, dtype in DTYPES.items()}
    with unbroken.Store(tmp_path / "store") as store:
        store.save(1, state)
        target = {name: torch.zeros_like(value) for name, value in state.items()}
        store.load(into=target)
    assert {name: tensor_bytes(value) for name, value in target.items()} == {
        name: tensor_bytes(value) for name, value in state.items()
    }
    assert {value.device for value in target.values()} == {torch.zeros(0, device=device).device}


def test_I7_a_unit_has_random_numbers_of_its_own_on_its_own_device(
    device: torch.device, tmp_path: Path
) -> None:
    def drawn() -> list[float]:
        return torch.rand(4, device=device).tolist()

    others = [torch.empty(1, device=f"{device.type}:{index}") for index in range(device.index)]
    before = [torch.get_device_module(device).get_rng_state(other.device) for other in others]
    streams = RngState(7, device)
    state = streams.read()
    own = [drawn(), drawn()]
    streams.write(state)
    assert drawn() == own[0]
    streams.enter(3, 1)
    unit = drawn()
    streams.enter(3, 2)
    assert drawn() != unit
    streams.enter(3, 1)
    assert drawn() == unit
    streams.leave()
    assert drawn() == own[1]
    after = [torch.get_device_module(device).get_rng_state(other.device) for other in others]
    assert all(map(torch.equal, before, after)), "the streams of other devices are not ours"


def test_a_loader_that_resumes_in_mid_epoch_leaves_the_devices_generator_alone(device):
    def loader():
        rows = list(range(8))
        return PlainLoader(DataLoader(rows, sampler=DistributedSampler(rows, 1, 0)), str)

    torch.rand(1, device=device)
    streams, first = RngState(0, device), loader()
    batches = first.iterate(0, 0, streams)
    for _ in range(3):
        next(batches)
        torch.rand(1, device=device)
    position, generators = copy.deepcopy(first.state()), streams.read()
    expected = next(batches)[0].item(), torch.rand(1, device=device).item()

    second = loader()
    second.restore(position, is_resplit=False)
    streams.write(generators)
    batches = second.iterate(0, 3, streams)
    assert (next(batches)[0].item(), torch.rand(1, device=device).item()) == expected


def test_a_generator_that_the_user_holds_goes_on_where_it_was(
    device: torch.device, tmp_path: Path
) -> None:
    generator = torch.Generator(device).manual_seed(3)
    torch.rand(5, device=device, generator=generator)
    with unbroken.Store(tmp_path / "store") as store:
        store.save(1, {"generator": generator})
        expected = torch.rand(5, device=device, generator=generator)
        store.load(into={"generator": generator})
    assert torch.equal(torch.rand(5, device=device, generator=generator), expected)


def test_I13_what_computes_is_among_the_facts(device: torch.device) -> None:
    package = torch.get_device_module(device).__name__.partition(".")[0]
    assert versions(device)[package] == metadata.version(package)
    assert kernel_settings(device)["device_type"] == device.type


@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.bfloat16, torch.complex64, torch.float8_e5m2], ids=str
)
def test_numbers_that_are_none_are_found(device: torch.device, dtype: torch.dtype) -> None:
    for values, fault in (
        ([1.0, 2.0], ""),
        ([], ""),
        ([1.0, float("inf")], "inf"),
        ([float("-inf"), float("nan")], "NaN"),
    ):
        assert fault_of(torch.tensor(values).to(dtype).to(device)) == fault
    assert fault_of(torch.tensor(float("nan")).to(dtype).to(device)) == "NaN"


def test_a_metric_is_what_it_was_when_it_was_logged_and_nobody_waits_for_it(
    device: torch.device,
) -> None:
    metrics, value = Metrics(), torch.tensor(2.5, device=device)
    with Waits() as waits:
        metrics.add(1, {"norm": value})
        value.fill_(7)
        list(metrics.take(1, wait=False))
        assert waits.num == 0
    metrics.add(2, {"norm": value})
    assert dict(metrics.take(3, wait=False))[2] == {"norm": 7.0}


def train(
    directory: Path, device: torch.device, steps: int, model: nn.Module | None = None
) -> list[int]:
    """Go on to this step, with a snapshot after each; how often each `run.step` of this life waited
    for the device.
    """
    torch.manual_seed(3)
    model = (Tiny() if model is None else model).to(device)
    run, waits = open_run(directory, model=model, total_steps=steps), []
    for batch in run:
        for micro in batch:
            micro.backward(
                nn.functional.cross_entropy(model(micro.x.to(device)), micro.y.to(device))
            )
        with Waits() as waiting:
            assert run.step(clip_grad_norm=1.0)
        waits.append(waiting.num)
    return waits


@pytest.mark.checkpoints_only  # a step record waits too
def test_a_step_waits_for_the_device_once(device: torch.device, directory: Path) -> None:
    model = nn.Sequential(nn.Linear(4, 5), nn.LayerNorm(5), nn.Dropout(0.1), nn.Linear(5, 2))
    assert train(directory, device, 4, model) == [device.type != "cpu"] * 4


@pytest.mark.long
@pytest.mark.checkpoints_only  # a step record waits too
def test_I13_a_run_that_goes_on_in_another_stream_ends_in_the_same_bits(
    device: torch.device, directory: Path
) -> None:
    """With batch statistics, for which a step waits once per unit and once more."""
    waits = train(directory / "whole", device, 6)
    assert waits == [4 * (device.type != "cpu")] * 6
    train(directory / "halves", device, 3)
    with contextlib.nullcontext() if device.type == "cpu" else torch.Stream(device):
        train(directory / "halves", device, 6)
    whole, halves = (commits(directory / name)[-1] for name in ("whole", "halves"))
    assert (whole.step, whole.state_root) == (halves.step, halves.state_root)


def test_a_frozen_weight_that_each_epoch_begins_by_writing_is_read_again_from_disk(
    device: torch.device, directory: Path
) -> None:
    def trained(folder: Path, stop_at: int = 0) -> torch.Tensor:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(80, 80).requires_grad_(False), nn.Linear(80, 80)).to(device)
        optimizer, batches = torch.optim.AdamW(model[1].parameters()), list(torch.randn(4, 2, 80))
        run = unbroken.follow(folder, model=model, optimizer=optimizer, loader=batches)
        for _ in run.epochs(1):
            model[0].weight.mul_(0.5)
            for x in run.batches():
                optimizer.zero_grad()
                model(x.to(device)).square().mean().backward()
                optimizer.step()
                run.step()
                if run.completed == stop_at:
                    run.save(wait=True)
                if stop_at and run.completed > stop_at:
                    shutil.copytree(
                        folder,
                        directory / "copy",
                        ignore=shutil.ignore_patterns(".*", "writer.json"),
                    )
                    stop_at = 0
        return torch.cat([layer.weight.detach().cpu() for layer in model])

    whole = trained(directory / "whole", stop_at=2)
    assert commits(directory / "copy")[-1].step == 2
    assert torch.equal(trained(directory / "copy"), whole)


@pytest.mark.long
@pytest.mark.parametrize("has_load_code", [False, True])
def test_a_resume_from_disk_does_not_collect_frozen_weights_that_the_script_has(
    device: torch.device, directory: Path, has_load_code: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def halve(module: nn.Module, _: Any) -> None:
        module[1].weight.mul_(0.5)

    def build() -> nn.Module:
        torch.manual_seed(0)
        model = nn.Sequential(
            nn.Linear(4, 300),
            *(nn.Linear(300, 300).requires_grad_(False) for _ in range(12)),
            nn.Linear(300, 2),
        )
        if has_load_code:
            model.register_load_state_dict_post_hook(halve)
        return model.to(device)

    def watched(size: int) -> Any:
        held.add(pages := fresh(size))
        most_held.append(len(held))
        return pages

    train(directory / "first", device, 2, trained := build())
    shutil.copytree(
        directory / "first", directory / "copy", ignore=shutil.ignore_patterns(".*", "writer.json")
    )
    held, most_held, fresh = weakref.WeakSet(), [], loading.fresh
    monkeypatch.setattr(loading, "fresh", watched)
    open_run(directory / "copy", model=(resumed := build())).close()
    assert len(most_held) >= 12 and max(most_held) <= 3
    assert all(map(torch.equal, resumed.parameters(), trained.parameters()))


@pytest.mark.long
def test_a_run_resumes_when_the_device_is_the_default_one(
    device: torch.device, directory: Path
) -> None:
    dataset = samples()
    with device:
        for name, steps in (("whole", 4), ("halves", 2), ("halves", 4)):
            torch.manual_seed(3)
            model, data = Tiny(), unbroken.Batches(dataset, global_batch=8)
            run = unbroken.Run(
                directory / name,
                model=model,
                optimizer=torch.optim.AdamW(model.parameters()),
                data=data,
                total_steps=steps,
            )
            for batch in run:
                for micro in batch:
                    micro.backward(loss := model(micro.x.to(device)).square().mean())
                run.step()
                run.log(last=loss.detach())
    assert (
        commits(directory / "whole")[-1].state_root == commits(directory / "halves")[-1].state_root
    )


@pytest.mark.parametrize("kind", ANY_ACCELERATOR)
@pytest.mark.parametrize(
    ("sticky", "suspects"),
    [("device-side assert triggered", [3]), ("unspecified launch failure", [])],
)
def test_a_step_may_be_skipped_if_cublas_fails_after_an_assertion(
    kind, sticky, suspects, tmp_path, monkeypatch
):
    def query():
        raise RuntimeError(f"CUDA error: {sticky}")

    torch.zeros(1, device=kind)
    steps, found = BadSteps(str(tmp_path), configure("1s", "auto", {"skip_bad_steps": 1})), []
    monkeypatch.setattr(torch.accelerator, "current_stream", lambda: SimpleNamespace(query=query))
    monkeypatch.setattr(steps, "record_data_error", lambda step, message: found.append(step))
    steps.computing = 3
    steps.handle_exception(
        RuntimeError(
            "CUDA error: CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate(handle)`"
        )
    )
    assert found == suspects


@pytest.mark.parametrize("kind", ANY_ACCELERATOR)
def test_no_worker_is_forked_from_a_process_that_has_touched_a_device(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preloading, "num_threads", lambda: 1)
    torch.zeros(1, device=kind)
    assert "initialised an accelerator" in preloading.unsafe()


@pytest.mark.long
@pytest.mark.parametrize("kind", ANY_ACCELERATOR)
def test_I8_I13_a_killed_rank_leaves_no_trace_in_the_bits(kind: str, tmp_path: Path) -> None:
    """Up to three ranks with a device each, against one.

    On the CPU tests/e2e/run/test_exact.py does it.
    """
    env = {"TORTURE_DEVICE": kind, "UNBROKEN_STANDBY": "context"}
    reference(tmp_path / "one", 6, **env)
    ranks = min(3, torch.accelerator.device_count())
    fault = {"at": "step.reduce", "step": 5, "rank": ranks - 1, "generation": 0, "action": "kill"}
    code, _, err = finish(
        launch(tmp_path / "hit", 6, ranks=ranks, faults=[fault], **env), timeout_s=300
    )
    assert code == 0, err
    assert f"holds a context on {kind}:{ranks - 1}" in err
    certificate = unbroken.open(str(tmp_path / "hit")).certify(against=str(tmp_path / "one"))
    assert (certificate.certified, certificate.grade, certificate.generations) == (
        True,
        "exact",
        2,
    ), certificate


@pytest.mark.long
@pytest.mark.timeout(3600)  # each test inside has its own limit
@pytest.mark.skipif(bool(ACCELERATORS), reason="there is a real device")
def test_a_foreign_device_does_all_of_this(tmp_path: Path) -> None:
    """Run all device tests again, in a process that finds the stand-in as it would find a vendor's
    package.
    """
    if shutil.which("g++") is None:
        (pytest.fail if os.environ.get("CI") else pytest.skip)("g++ is not installed")
    install(tmp_path)
    env = os.environ | {
        "PYTHONPATH": os.pathsep.join(filter(None, (str(tmp_path), os.environ.get("PYTHONPATH"))))
    }
    env["TEST_DEVICE"] = "standin"
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--timeout",
        "600",
        "--basetemp",
        str(tmp_path / "tests"),
        "-k",
        "standin",
    ]
    command += map(
        str,
        [
            *sorted(Path(__file__).parent.glob("test_device*.py")),
            ROOT / "tests/rigs/standin/selftest.py",
        ],
    )
    done = subprocess.run(command, env=env, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
    assert "skipped" not in done.stdout, done.stdout
