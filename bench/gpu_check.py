"""Test and measure unbroken on accelerators. Use bench/gpu_check.sh, or `--device cpu --share-gb 0.05` for a dry run.

tests: run tests/contract/test_device*.py, which cover snapshots, reduction, sharding, aborts and restarts.

situations: kill and resume DDP, the Hugging Face Trainer, FSDP2 with CPU offloading or float8, Transformer Engine, 8-bit and paged
optimizers and CUDA graphs, and list the outcome of each. One whose library is not installed is skipped.

reduction: compare the step time with DDP's.

syncs: count and locate the device synchronisations in `run.step()`.

capture: time a 20 GB snapshot and its effect on training.

counts: count the kernels, allocations and waits of a memory snapshot.

restart: time each stage from a killed worker to the next step: by default, with `--standby context` and with `torch.compile`.

Each part runs in its own process and saves its result at once, so one failure does not affect the others.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import warnings
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import torch
from torch import nn

import unbroken
from bench.snapshot_counts import count

LIMIT_S = 1200
"""Time limit for each part."""

SITUATIONS = "tests/contract/test_device_jobs.py"
PARTS = ("tests", "situations", "reduction", "syncs", "capture", "counts", "restart-plain", "restart-parked", "restart-compiled")
EVERY, TURNS = 5, 3
ROWS = 128
"""Repetitions of each sample on an accelerator, so that a step with 20 GB of state takes tenths of a second."""

PARKING_S = 6
"""Time for a standby process to be forked and to create its device context."""


def device_of(name: str) -> torch.device:
    """Return the requested device, by default the accelerator."""
    return torch.device(name) if name != "auto" else torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")


def model_of(num_bytes: float, device: torch.device) -> nn.Module:
    """Square layers whose parameters and Adam state take about `num_bytes`."""
    width = 8192 if num_bytes > 5e9 else 2048 if num_bytes > 5e8 else 256
    depth = max(2, round(num_bytes / (12 * width * width)))
    with device:  # drawn there: billions of numbers take a CPU half a minute
        return nn.Sequential(*(module for _ in range(depth) for module in (nn.Linear(width, width, bias=False), nn.GELU())))


def data_of(model: nn.Module) -> torch.utils.data.TensorDataset:
    """Random samples on the host."""
    width = next(model.parameters()).shape[1]
    x = torch.randn(256, width, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(x, x)


def loss_of(model: nn.Module, x: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Compute a loss with zero gradient. The device does its full work, but the state is unchanged and needs no disk writes."""
    x = x.to(device, non_blocking=True).repeat(1 if device.type == "cpu" else ROWS, 1)
    return 0 * nn.functional.mse_loss(model(x), x)


def open_run(folder: str, model: nn.Module, steps: int, interval: str) -> unbroken.Run:
    """A Run over this model, 16 samples in 2 units per step."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.0, fused=next(model.parameters()).is_cuda)
    data = unbroken.Batches(data_of(model), global_batch=16, seed=0)
    return unbroken.Run(folder, model=model, optimizer=optimizer, data=data, units=2, total_steps=steps, lose_at_most=interval)


def wait(device: torch.device) -> None:
    """Synchronise with the device."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)


def syncs(device: torch.device, share: float) -> dict[str, Any]:
    """Count and locate the warnings of torch's sync debug mode in `run.step()`."""
    if device.type != "cuda":
        return {"skipped": f"torch's sync debug mode watches CUDA devices only, this is {device.type}"}
    found: list[list[str]] = []
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        run = open_run(folder, model_of(min(share, 1e9), device), 12, "100 steps")
        for batch in run:
            for micro in batch:
                micro.backward(loss_of(run.model, micro.x, device))
            torch.cuda.set_sync_debug_mode("warn")
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                run.step()
            torch.cuda.set_sync_debug_mode("default")
            found.append([f"{os.path.relpath(w.filename)}:{w.lineno}" for w in caught if "synchroniz" in str(w.message)])
    late = found[3:]
    return {"per_step": statistics.median(map(len, late)), "places": sorted({place for step in late for place in step})}


def capture(device: torch.device, share: float) -> dict[str, Any]:
    """Alternate rounds with and without a snapshot, then train without a Run."""
    turns: dict[str, list[float]] = {"without": [], "with_snapshot": [], "plain": []}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        run = open_run(folder, model_of(share, device), EVERY * (2 * TURNS + 1), "1000000 steps")
        for batch in run:
            turn, place = divmod(batch.step - 1, EVERY)
            if place == 0:
                wait(device)
                began = time.perf_counter()
            for micro in batch:
                micro.backward(loss_of(run.model, micro.x, device))
            run.step()
            if place == 0 and turn % 2:
                run.save()
            if place == EVERY - 1:
                wait(device)
                turns["with_snapshot" if turn % 2 else "without"].append(time.perf_counter() - began)
                if turn % 2 or not turn:
                    run.save(wait=True)  # what is still being written is not the next turn's business
        facts = [e["facts"] for e in _events(folder) if e.get("name") == "captured" and e["step"] % EVERY == 1]
    optimizer = torch.optim.AdamW(run.model.parameters(), lr=0.0, fused=device.type == "cuda")
    x = data_of(run.model).tensors[0][:8]
    for _ in range(TURNS + 1):
        wait(device)
        began = time.perf_counter()
        for _ in range(EVERY):
            for _ in range(2):
                (loss_of(run.model, x, device) / 2).backward()
            optimizer.step()
            optimizer.zero_grad()
        wait(device)
        turns["plain"].append(time.perf_counter() - began)
    turn_s = {name: statistics.median(seconds[name != "with_snapshot" :]) for name, seconds in turns.items()}  # the first ones warm up
    capture_s = statistics.median(f["capture_s"] for f in facts)
    return {
        "state_bytes": facts[-1]["size_bytes"],
        "capture_s": capture_s,
        "bytes_per_s": facts[-1]["size_bytes"] / capture_s,
        "stall_s": statistics.median(f["stall_s"] for f in facts),
        "steps_per_turn": EVERY,
        "turn_s": turn_s,
        "lost_s_per_snapshot": turn_s["with_snapshot"] - turn_s["without"],
        "throughput_without_snapshots": turn_s["plain"] / turn_s["without"],
        "throughput_with_one_per_turn": turn_s["plain"] / turn_s["with_snapshot"],
    }


def counts(device: torch.device, share: float) -> dict[str, Any]:
    """See `bench.snapshot_counts`."""
    return {"skipped": "this is no accelerator"} if device.type == "cpu" else count(device)


def _events(folder: str) -> list[dict[str, Any]]:
    lines = Path(folder, "runs/main/journal/00000000.jsonl").read_bytes().split(b"\n")[1:-1]
    return [json.loads(line)["record"] for line in lines]


def worker(folder: str, device: torch.device, share: float, kind: str) -> None:
    """Train for the restart measurement: record the time of each stage, and die once in step 4."""
    at = {"process": time.monotonic()}
    if device.type != "cpu":
        torch.zeros(1, device=device)
    at["context"] = time.monotonic()
    model = model_of(min(share, 1e9), device)
    model = torch.compile(model) if kind == "compiled" else model  # type: ignore[assignment]
    at["model"] = time.monotonic()
    run = open_run(os.path.join(folder, "run"), model, 8, "1 steps")
    at["restore"] = time.monotonic()
    killed = Path(folder, "killed")
    for batch in run:
        if batch.step == 4 and not killed.exists():
            time.sleep(PARKING_S if kind == "parked" else 0)
            killed.write_text(repr(time.monotonic()))
            os.kill(os.getpid(), signal.SIGKILL)
        for micro in batch:
            micro.backward(loss_of(run.model, micro.x, device))
        run.step()
        wait(device)
        if killed.exists() and not Path(folder, "back.json").exists():
            at["first_step"] = time.monotonic()
            Path(folder, "back.json").write_text(json.dumps(at))


def restart(kind: str, options: argparse.Namespace) -> dict[str, Any]:
    """Return the duration of each stage after the kill."""
    flags = ["--standby", "context"] if kind == "parked" else []
    env = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": os.getcwd()}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        script = [str(Path(__file__)), "--part", f"worker-{kind}", "--folder", folder, *_told(options)]
        command = [sys.executable, "-W", "ignore", "-m", "unbroken", "run", *flags, "--nproc-per-node", "1", *script]
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=LIMIT_S, check=False)
        if done.returncode:
            return {"failed": done.stderr[-2000:]}
        before, at = float(Path(folder, "killed").read_text()), json.loads(Path(folder, "back.json").read_text())
    found = {"total_s": at["first_step"] - before}
    for stage, moment in at.items():
        found[f"{stage}_s"], before = moment - before, moment
    return found


def tests(device: torch.device) -> dict[str, Any]:
    """Run the device tests. Those that need several devices are left out if there is only one."""
    files = sorted(map(str, Path("tests/contract").glob("test_device*.py")))
    files.remove(SITUATIONS)
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-m", "not slow", "-k", device.type, *files]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    if done.returncode:
        return {"failed": (done.stdout + done.stderr)[-8000:]}
    return {"summary": done.stdout.splitlines()[-1], "devices": torch.accelerator.device_count()}


def situations(device: torch.device) -> dict[str, Any]:
    """Run the jobs that are killed and resumed, and return the outcome of each."""
    if device.type == "cpu":
        return {"skipped": "needs an accelerator"}
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.xml")
        flags = ["-q", "--tb=short", "--timeout", "900", "-m", "", "-k", device.type, f"--junitxml={report}"]
        done = subprocess.run(
            [sys.executable, "-m", "pytest", *flags, SITUATIONS], capture_output=True, text=True, timeout=LIMIT_S, check=False
        )
        cases = ElementTree.parse(report).iter("testcase") if report.exists() else ()
        found = {case.attrib["name"]: _outcome(case) for case in cases}
    return found | ({"failed": (done.stdout + done.stderr)[-8000:]} if done.returncode else {})


def _outcome(case: ElementTree.Element) -> str:
    for detail in case:
        if detail.tag in ("skipped", "failure", "error"):
            return f"{detail.tag}: {detail.get('message', '')[:200]}"
    return "passed"


def reduction(device: torch.device, share: float) -> dict[str, Any]:
    """Run bench.reduction_vs_ddp on all devices."""
    ranks = 2 if device.type == "cpu" else torch.accelerator.device_count()
    if ranks < 2:
        return {"skipped": "needs two devices"}
    flags = ["--device", device.type, "--ranks", str(ranks), "--rounds", "5", "--state-mb", str(max(70, min(3000, int(share / 1e6))))]
    done = subprocess.run(
        [sys.executable, "-m", "bench.reduction_vs_ddp", *flags], capture_output=True, text=True, timeout=LIMIT_S, check=False
    )
    return {"failed": done.stderr[-2000:]} if done.returncode else json.loads(done.stdout)["results"][0]


MEASUREMENTS = {"reduction": reduction, "syncs": syncs, "capture": capture, "counts": counts}


def _told(options: argparse.Namespace) -> list[str]:
    return ["--device", options.device, "--share-gb", str(options.share_gb)]


def measured(part: str, options: argparse.Namespace) -> dict[str, Any]:
    """Run one part and return its result or its error."""
    try:
        if part == "tests":
            return tests(device_of(options.device))
        if part == "situations":
            return situations(device_of(options.device))
        if part.startswith("restart"):
            return restart(part.partition("-")[2], options)
        command = [sys.executable, "-W", "ignore", "-m", "bench.gpu_check", "--part", part, *_told(options)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    except subprocess.TimeoutExpired:
        return {"failed": f"not done within {LIMIT_S} s"}
    found: dict[str, Any] = json.loads(done.stdout.splitlines()[-1]) if done.returncode == 0 else {"failed": done.stderr[-2000:]}
    return found


def fitting(share_gb: float, device: torch.device) -> float:
    """Limit the state to a quarter of device and host memory, to leave room for training and snapshots."""
    rooms = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    if device.type == "cuda":
        rooms.append(torch.cuda.get_device_properties(device).total_memory)
    return min(share_gb, min(rooms) / 4e9)


def main() -> int:
    """Run all parts or one, and return 0 on success."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out")
    parser.add_argument("--device", default="auto")
    parser.add_argument("--share-gb", type=float, default=20.0)
    parser.add_argument("--part", default="all")
    parser.add_argument("--folder", default="")
    options = parser.parse_args()
    device, share = device_of(options.device), options.share_gb * 1e9
    if options.part.startswith("worker"):
        worker(options.folder, device, share, options.part.partition("-")[2])
        return 0
    if options.part != "all":
        print(json.dumps(situations(device) if options.part == "situations" else MEASUREMENTS[options.part](device, share)))
        return 0
    if device.type == "cpu" and options.device == "auto":
        print("no accelerator here: nothing to check")
        return 0
    options.share_gb = fitting(options.share_gb, device)
    name = torch.cuda.get_device_name() if device.type == "cuda" else device.type
    machine = {"device": name, "cpus": os.cpu_count(), "python": platform.python_version(), "torch": torch.__version__}
    found: dict[str, Any] = {"command": "bench/gpu_check.sh", "machine": machine}
    for part in PARTS:
        began = time.monotonic()
        found[part] = measured(part, options)
        print(f"{part}, {time.monotonic() - began:.0f} s: {json.dumps(found[part], indent=1)}", flush=True)
        if options.out:
            Path(options.out).write_text(json.dumps(found, indent=1) + "\n")
    return int(any("failed" in found[part] for part in PARTS))


if __name__ == "__main__":
    sys.exit(main())
