"""Compare durable saves and loads of `Store` with the raw disk and with other checkpoint libraries.

    python -m bench.storage.checkpoint_libraries [--rounds 5] [--states fp32,mixed] [--steps 20]

The state is a 58.9M-parameter GPT with AdamW, in fp32 (706 MB) or in bf16 with fp32 masters (831
MB). It trains for `--steps`, and one more step per round. In each round, every method saves to a
new file with fsync, then loads with a cold and a warm page cache. Only `Store` verifies what it
reads. "ours, differences" stores a delta from the previous round.

Ratios are relative to O_DIRECT I/O of the same size in the same round. `cpu_s` covers all threads,
and `stored_bytes` a whole delta chain. Peak memory is measured in a separate process. Memory is
touched beforehand, because a virtual machine's first touch can cost seven times as much as later
ones.

torchsnapshot is installed into a temporary folder, without dependencies. If that fails, the result
gives the reason.
"""

from __future__ import annotations

import argparse
import gc
import itertools
import json
import mmap
import os
import platform
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed.checkpoint as dcp

import unbroken
from unbroken.cli.demo.model import ByteGPT
from unbroken.cli.demo.text import ByteWindows, library_text

WIDTH, DEPTH, CONTEXT, BATCH = 640, 12, 128, 2
SNAPSHOT = ("torchsnapshot==0.1.0", "aiofiles==25.1.0", "nest-asyncio==1.6.0")
BLOCK = 8 << 20
REST_S = 1.0
"""Pause after each save, while the disk discards deleted files."""


class Way(NamedTuple):
    """`save(folder, state, step)` is durable on return; `load(folder)` gives the state back into
    memory.
    """

    save: Callable[[Path, Any, int], None]
    load: Callable[[Path], Any]


def trained(kind: str, steps: int) -> tuple[dict[str, Any], Callable[[], None]]:
    """Return a state trained on real text, and a function that advances it by one step.

    `kind` is fp32 or mixed.
    """
    torch.manual_seed(0)
    model = ByteGPT(width=WIDTH, depth=DEPTH, heads=10, context=CONTEXT)
    computed = dict(model.named_parameters()) if kind == "mixed" else {}
    masters = {name: parameter.detach().clone() for name, parameter in computed.items()}
    halves = {name: master.bfloat16() for name, master in masters.items()}
    optimizer = torch.optim.AdamW(
        list(masters.values()) or model.parameters(), lr=3e-4 if masters else 1e-3
    )
    data = ByteWindows(library_text(), CONTEXT)
    number = itertools.count()

    def step() -> None:
        """Train one step, computing in fp32 because bf16 takes minutes on CPUs without it."""
        start = next(number) * BATCH % (len(data) - BATCH)
        x, y = (
            torch.stack(column)
            for column in zip(*(data[start + i] for i in range(BATCH)), strict=True)
        )
        optimizer.zero_grad()
        model.zero_grad()
        for name, parameter in computed.items():
            parameter.data.copy_(halves[name])
        model(x, y).backward()
        for name, parameter in computed.items():
            masters[name].grad = parameter.grad
        optimizer.step()
        for name, half in halves.items():
            half.copy_(masters[name])

    for _ in range(steps):
        step()
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    if masters:
        half_of = {parameter.data_ptr(): halves[name] for name, parameter in computed.items()}
        state |= {
            "model": {name: half_of[tensor.data_ptr()] for name, tensor in state["model"].items()},
            "masters": masters,
        }
    return state, step


def tensors_of(state: Any, prefix: str = "") -> dict[str, torch.Tensor]:
    found: dict[str, torch.Tensor] = {}
    if torch.is_tensor(state):
        return {prefix: state.contiguous()}
    items = (
        state.items()
        if isinstance(state, dict)
        else enumerate(state)
        if isinstance(state, list)
        else ()
    )
    for key, value in items:
        found |= tensors_of(value, f"{prefix}.{key}" if prefix else str(key))
    return found


def sync_tree(folder: Path) -> None:
    """Call fsync on a folder and everything in it."""
    for path in [folder, *folder.rglob("*")]:
        fd = os.open(path, os.O_RDONLY)
        os.fsync(fd)
        os.close(fd)


def drop_from_cache(folder: Path) -> None:
    for path in folder.rglob("*"):
        if path.is_file():
            fd = os.open(path, os.O_RDONLY)
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            os.close(fd)


def save_raw(folder: Path, state: Any, step: int) -> None:
    """Write as many bytes as the state has, in aligned 8 MiB blocks."""
    size = sum(tensor.nbytes for tensor in tensors_of(state).values()) // BLOCK * BLOCK
    fd = os.open(folder / "raw", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_DIRECT)
    for _ in range(size // BLOCK):
        os.write(fd, RAW)
    os.fsync(fd)
    os.close(fd)


def load_raw(folder: Path) -> None:
    fd = os.open(folder / "raw", os.O_RDONLY | os.O_DIRECT)
    while os.readv(fd, [RAW]):
        pass
    os.close(fd)


def load_cached(folder: Path) -> None:
    fd = os.open(folder / "raw", os.O_RDONLY)
    while os.readv(fd, [RAW]):
        pass
    os.close(fd)


RAW = mmap.mmap(-1, BLOCK)


def save_ours(folder: Path, state: Any, step: int) -> None:
    store(folder).save(step, state, wait=True)


def store(folder: Path, full_every: str | None = None) -> unbroken.Store:
    if folder not in STORES:
        STORES[folder] = unbroken.Store(folder, keep=1, full_every=full_every)
    return STORES[folder]


def save_differences(folder: Path, state: Any, step: int) -> None:
    store(folder, "1000000 steps").save(step, state, wait=True)


STORES: dict[Path, unbroken.Store] = {}


def load_ours(folder: Path) -> Any:
    return unbroken.open(str(folder)).load()


def save_torch(folder: Path, state: Any, step: int) -> None:
    torch.save(state, folder / "state.pt")
    sync_tree(folder)


def load_torch(folder: Path) -> Any:
    return torch.load(folder / "state.pt", weights_only=True)


def save_dcp(folder: Path, state: Any, step: int) -> None:
    shutil.rmtree(folder / "dcp", ignore_errors=True)
    dcp.save(state, checkpoint_id=str(folder / "dcp"))


def load_dcp(folder: Path) -> Any:
    target = blank(STATE)
    dcp.load(target, checkpoint_id=str(folder / "dcp"))
    return target


def blank(state: Any) -> Any:
    if torch.is_tensor(state):
        return torch.empty_like(state)
    if isinstance(state, dict):
        return {key: blank(value) for key, value in state.items()}
    return [blank(value) for value in state] if isinstance(state, list) else state


def save_safetensors(folder: Path, state: Any, step: int) -> None:
    from safetensors.torch import save_file

    unique = {
        name: tensor for name, tensor in tensors_of(state).items() if name != "model.head.weight"
    }
    save_file(unique, str(folder / "state.safetensors"))
    sync_tree(folder)


def load_safetensors(folder: Path) -> Any:
    from safetensors.torch import load_file

    found = load_file(str(folder / "state.safetensors"))
    for tensor in found.values():  # mapped: nothing has been read before somebody looks
        tensor.sum()
    return found


def installed(folder: Path) -> str:
    """Install torchsnapshot, and return the error or ""."""
    command = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "--no-deps",
        "--target",
        str(folder),
        *SNAPSHOT,
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    if done.returncode:
        return (
            f"cannot be installed: {(done.stderr.strip().splitlines() or ['pip says nothing'])[-1]}"
        )
    sys.path.append(str(folder))  # last: what is there keeps its version
    try:
        import torchsnapshot  # noqa: F401
    except Exception as error:  # noqa: BLE001  whatever it cannot stand in this torch is the reason
        return (
            f"cannot be imported beside torch {torch.__version__}: {type(error).__name__}: {error}"
        )
    return ""


def save_snapshot(folder: Path, state: Any, step: int) -> None:
    from torchsnapshot import Snapshot, StateDict

    shutil.rmtree(folder / "snapshot", ignore_errors=True)
    Snapshot.take(path=str(folder / "snapshot"), app_state={"state": StateDict(**state)})
    sync_tree(folder)


def load_snapshot(folder: Path) -> Any:
    from torchsnapshot import Snapshot, StateDict

    target = StateDict(**blank(STATE))
    Snapshot(path=str(folder / "snapshot")).restore(app_state={"state": target})
    return target


WAYS = {
    "raw": Way(save_raw, load_raw),
    "raw, cached": Way(save_raw, load_cached),
    "ours": Way(save_ours, load_ours),
    "ours, differences": Way(save_differences, load_ours),
    "torch.save": Way(save_torch, load_torch),
    "dcp": Way(save_dcp, load_dcp),
    "safetensors": Way(save_safetensors, load_safetensors),
    "torchsnapshot": Way(save_snapshot, load_snapshot),
}
STATE: dict[str, Any] = {}


def timed(act: Callable[[], Any]) -> tuple[float, float]:
    """Return the wall and CPU time of a call."""
    began, used = time.perf_counter(), time.process_time()
    kept = act()
    took = time.perf_counter() - began, time.process_time() - used
    del kept
    gc.collect()
    return took


Columns = dict[str, dict[str, list[float]]]


def measure(base: Path, rounds: int, one_step: Callable[[], None]) -> Columns:
    """Collect the times of each method and operation."""
    found: Columns = {name: {} for name in WAYS}
    # The first is not counted: it makes folders, buffers and pages.
    for number in range(-1, rounds):
        one_step()
        for name, way in WAYS.items() if number % 2 else reversed(WAYS.items()):
            folder = base / name
            folder.mkdir(exist_ok=True, parents=True)
            # Called at once.
            took = {"save": timed(lambda: way.save(folder, STATE, number + 2))}  # noqa: B023
            time.sleep(REST_S)
            drop_from_cache(folder)
            took["load_cold"] = timed(lambda: way.load(folder))  # noqa: B023
            took["load_warm"] = timed(lambda: way.load(folder))  # noqa: B023
            if number >= 0:
                for what, (clock_s, cpu_s) in took.items():
                    found[name].setdefault(what, []).append(clock_s)
                    found[name].setdefault(f"{what}_cpu_s", []).append(cpu_s)
            print(f"round {number + 1} of {rounds}, {name}: {took}", file=sys.stderr, flush=True)
    return found


def summed(base: Path, told: Columns, kind: str) -> dict[str, Any]:
    """Medians, ratios to the raw disk in the same round, sizes."""
    ways: dict[str, Any] = {}
    for name, columns in told.items():
        ways[name] = {what: statistics.median(values) for what, values in columns.items()}
        for what in ("save", "load_cold", "load_warm"):
            ratios = [
                mine / raw for mine, raw in zip(columns[what], told["raw"][what], strict=True)
            ]
            ways[name][f"{what}_of_raw"] = statistics.median(ratios)
            ways[name][f"{what}_worst"] = max(columns[what])
        ways[name]["stored_bytes"] = sum(
            path.stat().st_size for path in (base / name).rglob("*") if path.is_file()
        )
        ways[name]["peak_bytes"] = 0 if name.startswith("raw") else peak(name, kind)
    return ways


def peak(name: str, kind: str) -> int:
    """Measure the peak extra memory of one save, in a separate process."""
    command = [
        sys.executable,
        "-W",
        "ignore",
        "-m",
        "bench.storage.checkpoint_libraries",
        "--peak",
        name,
        "--states",
        kind,
    ]
    # Torchsnapshot's folder.
    paths = os.pathsep.join([*filter(None, [os.environ.get("PYTHONPATH")]), *sys.path[-1:]])
    done = subprocess.run(
        command, capture_output=True, text=True, check=True, env={**os.environ, "PYTHONPATH": paths}
    )
    return int(done.stdout.split()[-1])


def print_peak(name: str, kind: str) -> None:
    STATE.update(trained(kind, 1)[0])
    with tempfile.TemporaryDirectory(prefix="store-") as folder:
        Path("/proc/self/clear_refs").write_text("5")
        before = resident_bytes("VmRSS")
        WAYS[name].save(Path(folder), STATE, 1)
        print(resident_bytes("VmHWM") - before)
        close_stores()


def close_stores() -> None:
    for one in STORES.values():
        one.close()
    STORES.clear()


def resident_bytes(field: str) -> int:
    return next(
        int(line.split()[1]) << 10
        for line in Path("/proc/self/status").read_text().splitlines()
        if line.startswith(field)
    )


def touch_memory() -> dict[str, float]:
    """Touch half of the free memory, up to 8 GB, and return the kernel time per GB."""
    available = next(
        int(line.split()[1]) << 10
        for line in Path("/proc/meminfo").read_text().splitlines()
        if line.startswith("MemAvail")
    )
    block, blocks, costs = 128 << 20, [], []
    for _ in range(min(8 << 30, available // 2) // block):
        began = resource.getrusage(resource.RUSAGE_SELF).ru_stime
        blocks.append(mmap.mmap(-1, block, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))
        torch.frombuffer(blocks[-1], dtype=torch.uint8)[:: mmap.PAGESIZE] = 1
        costs.append((resource.getrusage(resource.RUSAGE_SELF).ru_stime - began) / block * 1e9)
    return {
        "gigabytes": len(costs) * block / 1e9,
        "median_s_per_gb": statistics.median(costs),
        "worst_s_per_gb": max(costs),
    }


def one_state(base: Path, kind: str, rounds: int, steps: int) -> dict[str, Any]:
    """Benchmark all methods on one state."""
    state, one_step = trained(kind, steps)
    STATE.clear()
    STATE.update(state)
    told = measure(base, rounds, one_step)
    close_stores()
    size = sum(tensor.nbytes for tensor in tensors_of(STATE).values())
    found = {
        "state_bytes": size,
        "steps": steps + rounds + 1,
        "load": os.getloadavg(),
        "ways": summed(base, told, kind),
    }
    shutil.rmtree(base)
    return found


def main() -> None:
    """Print one JSON document."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--states", default="fp32,mixed")
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--peak", default="")
    options = parser.parse_args()
    warnings.simplefilter("ignore")
    torch.set_num_threads(2)
    if options.peak:
        return print_peak(options.peak, options.states)
    base = Path(tempfile.mkdtemp(prefix="store-"))
    left_out: dict[str, str] = {}
    memory = touch_memory()
    try:
        if reason := installed(base / "others"):
            print(f"torchsnapshot {reason}", file=sys.stderr, flush=True)
            left_out["torchsnapshot"] = reason
            del WAYS["torchsnapshot"]
        states = {
            kind: one_state(base / kind, kind, options.rounds, options.steps)
            for kind in options.states.split(",")
        }
    finally:
        shutil.rmtree(base, ignore_errors=True)
    machine = {
        "cpus": os.cpu_count(),
        "machine": platform.machine(),
        "python": platform.python_version(),
        "torch": torch.__version__,
    }
    json.dump(
        {
            "rounds": options.rounds,
            "machine": machine,
            "memory": memory,
            "left_out": left_out,
            "states": states,
        },
        sys.stdout,
        indent=1,
    )
    print()


if __name__ == "__main__":
    main()
