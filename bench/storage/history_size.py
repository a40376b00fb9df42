"""Compare the size, CPU cost and accuracy of the ways to store a checkpoint history.

    python -m bench.storage.history_size [--width 256 --depth 4] [--warm 300]

A byte-level GPT trains in fp32 with AdamW and saves 20 checkpoints, 10 steps apart. The rows are
exact deltas; a wider model that trains only the norms and biases of its last block; replay from the
first checkpoint; and `unbroken quantise`, with the newest checkpoint exact. Savings count the whole
folder against 20 full copies. "Remembered" takes a delta's base from memory. Restore is the CPU
time of a verified load of the 10th checkpoint.

Lossy rows give the stored error bound, the relative RMS error measured independently, and the
change in loss after `--resume` further steps (mean of the last 20 steps, and 64 held-out batches).
Two controls show the noise: one weight changed by one ulp, and other data orders.
"""

from __future__ import annotations

import argparse
import copy
import json
import os
import platform
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from msgspec import to_builtins

import unbroken
from unbroken.cli.demo.model import ByteGPT
from unbroken.cli.demo.text import ByteWindows, library_text
from unbroken.core.codec.digest import digest
from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.codec.planes import entropy_bytes
from unbroken.core.journal.records import CommitEntry, Generation, RunFacts, Writer
from unbroken.core.limits import CHUNK_BYTES, SMALL_PIECE_BYTES
from unbroken.core.ports import SystemClock
from unbroken.state.tree import flatten, write_item
from unbroken.store.packs.chains import locate
from unbroken.store.packs.deltas import Encoding, Remembered
from unbroken.store.repository import Part, Repository
from unbroken.store.tiers.disk import DiskTier

NUM, EVERY, BATCH, CONTEXT, TAIL, HELD_OUT = 20, 10, 8, 64, 20, 64
RESUMED = NUM // 2
"""The checkpoint to load and resume from: the tenth."""

WAYS: dict[str, Encoding | None] = {
    "full copies": None,
    "planes": Encoding(max_depth=0),
    "exact differences": Encoding(max_depth=8),
    "exact differences, remembered": Encoding(max_depth=8),
}
SCHEMES = {
    "fp8": ("fp8", "fp8"),
    "int8": ("int8", "int8"),
    "int4": ("int4", "int4"),
    "weights int8, moments int4": ("int8", "int4"),
    "weights int7, moments int4": ("int7", "int4"),
}
WRITER = Writer(host="bench", pid=0, boot_id="", since="")


class Job:
    """A training job whose steps depend only on the state, the step number and the data order."""

    def __init__(self, options: argparse.Namespace, *, frozen: bool = False) -> None:
        torch.manual_seed(0)
        width = options.frozen_width if frozen else options.width
        self.model = ByteGPT(width=width, depth=options.depth, heads=4, context=CONTEXT)
        last = f"blocks.{options.depth - 1}."
        for name, parameter in self.model.named_parameters():
            parameter.requires_grad_(
                not frozen
                or name.startswith("norm.")
                or (name.startswith(last) and parameter.dim() == 1)
            )
        self.optimizer = torch.optim.AdamW(
            [p for p in self.model.parameters() if p.requires_grad], lr=1e-3
        )
        self.data = ByteWindows(library_text(), CONTEXT)
        self.step = 0

    def train(self, until: int, order: int = 1) -> list[float]:
        """Losses of the steps up to `until`."""
        losses = []
        while self.step < until:
            self.step += 1
            for group in self.optimizer.param_groups:
                group["lr"] = 1e-3 * min(1.0, self.step / 50)
            torch.manual_seed(self.step)  # dropout
            self.optimizer.zero_grad()
            loss = self.model(*self._batch(order * 10**6 + self.step))
            loss.backward()
            self.optimizer.step()
            losses.append(float(loss))
        return losses

    def held_out(self) -> float:
        """The loss over batches of another order, without dropout."""
        self.model.eval()
        with torch.no_grad():
            found = statistics.fmean(
                float(self.model(*self._batch(-1 - number))) for number in range(HELD_OUT)
            )
        self.model.train()
        return found

    def state(self) -> dict[str, Any]:
        return {
            "model": self.model.state_dict(),
            "optimizer": self.optimizer.state_dict(),
            "step": self.step,
        }

    def restore(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        # Else it trains on in the given tensors.
        self.optimizer.load_state_dict(copy.deepcopy(state["optimizer"]))
        self.step = state["step"]

    def _batch(self, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
        rows = torch.randint(
            len(self.data), (BATCH,), generator=torch.Generator().manual_seed(seed % 2**63)
        )
        x, y = (
            torch.stack(column) for column in zip(*(self.data[int(i)] for i in rows), strict=True)
        )
        return x, y


def parts_of(state: Any) -> list[Part]:
    parts = []
    for item in flatten(state):
        view = memoryview(bytearray(item.nbytes))
        write_item(item, view)
        parts.append(Part(item.piece, view))
    return parts


def states(job: Job, warm: int) -> Iterator[list[Part]]:
    """Yield the state at intervals of EVERY steps, after `warm` warm-up steps."""
    for number in range(NUM):
        job.train(warm + number * EVERY)
        yield parts_of(job.state())


class Folder:
    """The run folder of one storage method."""

    def __init__(self, path: Path, encoding: Encoding | None, *, remembers: bool = False) -> None:
        self.path, self.encoding, self.remembers = path, encoding, remembers
        self.last: Remembered | None = None
        self.repository = Repository.create(
            DiskTier(str(path)), RunFacts(run_id="bench", created="", options={"writer": "store"})
        )
        self.generation: Generation = self.repository.open_generation(
            base_step=0,
            base_root="",
            source="fresh",
            nonce="0" * 32,
            world_size=1,
            writer=WRITER,
            clock=SystemClock(),
        )
        self.seconds: list[float] = []

    def save(self, step: int, parts: list[Part]) -> CommitEntry:
        began_s = time.process_time()
        written = self.repository.write(
            step=step, generation=0, nonce=self.generation.nonce, node=0, world_size=1,
            logical=parts, per_rank={0: []}, encoding=self.encoding, remembered=self.last,
        )  # fmt: skip
        commit = self.repository.commit(
            manifests=[written],
            milestone=False,
            journal_head="",
            journal_lines=0,
            writer=WRITER,
            clock=SystemClock(),
        )
        self.seconds.append(time.process_time() - began_s)
        if self.remembers:
            self.last = Remembered(
                (step, 0), {(None, part.piece.pointer): part.data for part in parts}, lambda: True
            )
        return commit


def size_of(path: Path) -> int:
    return sum(file.stat().st_size for file in path.rglob("*") if file.is_file())


def restore_s(path: Path, nth: int) -> float:
    """Return the CPU time of a verified read of the nth checkpoint."""
    repository = Repository.open(DiskTier(str(path)))
    began_s = time.process_time()
    for manifest in repository.manifests(repository.visible(lossy=True)[nth]):
        for _ in repository.read_pieces(manifest, manifest.pieces):
            pass
    return time.process_time() - began_s


def deepest(path: Path, state_bytes: float) -> dict[str, float]:
    """Return the length of the longest delta chain and the cost of reading its end, as the best of
    three.
    """
    repository = Repository.open(DiskTier(str(path)))
    depths = [
        max(one.depth for m in repository.manifests(c) for one in locate(m.chunks))
        for c in repository.visible()
    ]
    nth = max(range(len(depths)), key=lambda number: (depths[number], number))
    return {
        "depth": depths[nth],
        "restore_cpu_s_per_gb": min(restore_s(path, nth) for _ in range(3)) / (state_bytes / 1e9),
    }


def bound(parts: list[Part], before: dict[str, bytes], seen: set[str]) -> float:
    """Return the zero-order entropy, in bytes, of these pieces given the previous checkpoint.

    Chunks in `seen` are free.
    """
    total = 0.0
    for part in parts:
        data, old = bytes(part.data), before.get(part.piece.pointer)
        width = ITEM_BYTES.get(part.piece.dtype, 1)
        if len(data) <= SMALL_PIECE_BYTES:
            total += len(data)
            continue
        for start in range(0, len(data), CHUNK_BYTES):
            chunk = data[start : start + CHUNK_BYTES]
            base = None if old is None else old[start : start + CHUNK_BYTES]
            if (known := digest(chunk)) not in seen:
                total += entropy_bytes(chunk, width, base)
            seen.add(known)
    return total


def exact_rows(
    folder: Path, options: argparse.Namespace, *, frozen: bool
) -> dict[str, dict[str, Any]]:
    """Train once and store the history with each exact method. The folders are kept."""
    job = Job(options, frozen=frozen)
    ways = {
        name: Folder(folder / f"{name}{frozen}", way, remembers="remembered" in name)
        for name, way in WAYS.items()
    }
    bound_bytes, raw_bytes, before, seen = 0.0, 0, {}, set[str]()
    for number, parts in enumerate(states(job, options.warm)):
        for way in ways.values():
            way.save(options.warm + number * EVERY, parts)
        raw_bytes += sum(len(part.data) for part in parts)
        bound_bytes += bound(parts, before if number % 9 else {}, seen)
        before = {part.piece.pointer: bytes(part.data) for part in parts}
        print(f"{'frozen' if frozen else 'all'} {number + 1}", file=sys.stderr)
    rows: dict[str, dict[str, Any]] = {}
    for name, way in ways.items():
        found = size_of(way.path)
        rows[name] = {
            "bytes": found,
            "saving": 1 - found / raw_bytes,
            "restore_cpu_s": restore_s(way.path, RESUMED),
            "deepest": deepest(way.path, raw_bytes / NUM),
            "save_cpu_s_per_gb": statistics.median(way.seconds[1:]) / (raw_bytes / NUM / 1e9),
        }
    for exact in (rows["exact differences"], rows["exact differences, remembered"]):
        exact |= {
            "entropy_bound_bytes": round(bound_bytes),
            "above_bound": exact["bytes"] / bound_bytes - 1,
        }
    rows["full copies"]["raw_bytes"] = raw_bytes
    return rows


def replay_row(
    full: Path, folder: Path, options: argparse.Namespace, raw_bytes: int
) -> dict[str, Any]:
    """Store only the first and last checkpoint, and recompute the requested one.

    The journal counts as 300 bytes per step.
    """
    archive = unbroken.open(full)
    stored = Folder(folder / "replay", Encoding(max_depth=0))
    for nth in (0, NUM - 1):
        step = options.warm + nth * EVERY
        stored.save(step, parts_of(archive.load(step)))
    job = Job(options)
    began_s = time.process_time()
    job.restore(unbroken.open(folder / "replay").load(options.warm))
    job.train(options.warm + RESUMED * EVERY)
    took_s = time.process_time() - began_s
    wanted = {part.piece.pointer: bytes(part.data) for part in parts_of(archive.load(job.step))}
    found = size_of(stored.path) + 300 * NUM * EVERY
    return {
        "bytes": found,
        "saving": 1 - found / raw_bytes,
        "restore_cpu_s": took_s,
        "is_exact": {part.piece.pointer: bytes(part.data) for part in parts_of(job.state())}
        == wanted,
    }


class Resumed:
    """Compares training resumed from a lossy checkpoint with training resumed from the
    exact one.
    """

    def __init__(self, options: argparse.Namespace, exact: dict[str, Any]) -> None:
        self._options = options
        self._exact = exact
        self._reference = self._go_on(exact)

    def change(self, state: dict[str, Any], order: int = 1) -> dict[str, float]:
        """Return the difference from the final losses of the exact checkpoint."""
        tail, held_out = self._go_on(state, order)
        return {
            "train_loss": tail - self._reference[0],
            "held_out_loss": held_out - self._reference[1],
        }

    def noise(self) -> dict[str, Any]:
        """Measure the controls: one weight changed by one ulp, and other data orders."""
        moved = {
            **self._exact,
            "model": {name: value.clone() for name, value in self._exact["model"].items()},
        }
        one = moved["model"]["blocks.0.qkv.weight"].view(-1)
        one[0] = torch.nextafter(one[0], torch.tensor(1.0))
        return {
            "one_ulp": self.change(moved),
            "other_order": [self.change(self._exact, order) for order in (2, 3)],
            "loss": dict(zip(("train_loss", "held_out_loss"), self._reference, strict=True)),
        }

    def _go_on(self, state: dict[str, Any], order: int = 1) -> tuple[float, float]:
        job = Job(self._options)
        job.restore(state)
        losses = job.train(job.step + self._options.resume, order)
        return statistics.fmean(losses[-TAIL:]), job.held_out()


def quantised_row(
    full: Path, path: Path, schemes: tuple[str, str], resumed: Resumed, raw_bytes: int
) -> dict[str, Any]:
    """Quantise all but the newest of a folder of full checkpoints."""
    shutil.copytree(full.parent / "planesFalse", path)
    began_s = time.process_time()
    made = unbroken.open(path).quantise(weights=schemes[0], moments=schemes[1], keep_exact=1)
    took_s = time.process_time() - began_s
    found, step = size_of(path), made.quantised[RESUMED].step
    exact, lossy = unbroken.open(full).load(step), unbroken.open(path).load(step, allow_lossy=True)
    row = {
        "bytes": found,
        "saving": 1 - found / raw_bytes,
        "restore_cpu_s": restore_s(path, RESUMED),
        "quantise_cpu_s_per_gb": took_s / (raw_bytes * (NUM - 1) / NUM / 1e9),
        "stored_bound": to_builtins(made.quantised[RESUMED].loss),
        "largest_weight_rms_of_all": max(
            one.loss.weights.rms for one in made.quantised if one.loss is not None
        ),
        "measured": measured(exact, lossy),
        "resumed": resumed.change(lossy),
    }
    shutil.rmtree(path)
    return row


def measured(exact: dict[str, Any], lossy: dict[str, Any]) -> dict[str, float]:
    """Return the relative RMS error for each kind of tensor, including tensors that stay exact."""
    pairs = {"weights": [(value, lossy["model"][name]) for name, value in exact["model"].items()]}
    for kind in ("exp_avg", "exp_avg_sq"):
        states, others = exact["optimizer"]["state"], lossy["optimizer"]["state"]
        pairs[kind] = [(states[number][kind], others[number][kind]) for number in states]
    found = {}
    for kind, both in pairs.items():
        a, b = (
            np.concatenate([pair[i].detach().double().numpy().ravel() for pair in both])
            for i in (0, 1)
        )
        found[kind] = float(np.sqrt(np.mean((a - b) ** 2)) / np.sqrt(np.mean(a**2)))
    return found


def measure(folder: Path, options: argparse.Namespace) -> dict[str, Any]:
    rows = exact_rows(folder, options, frozen=False)
    full, raw_bytes = folder / "full copiesFalse", rows["full copies"]["raw_bytes"]
    frozen = exact_rows(folder, options, frozen=True)
    for name in WAYS:
        shutil.rmtree(folder / f"{name}True")
    rows["frozen backbone"] = frozen["exact differences"] | {
        "raw_bytes": frozen["full copies"]["raw_bytes"]
    }
    rows["replay"] = replay_row(full, folder, options, raw_bytes)
    resumed = Resumed(options, unbroken.open(full).load(options.warm + RESUMED * EVERY))
    for name, schemes in SCHEMES.items():
        print(name, file=sys.stderr)
        rows[name] = quantised_row(full, folder / "quantised", schemes, resumed, raw_bytes)
    return {"rows": rows, "noise": resumed.noise()}


def table(found: dict[str, Any]) -> str:
    """Format the results as text."""
    lines = [
        ("", "MB", "saving", "restore s", "weights", "exp_avg", "exp_avg_sq", "loss", "held out")
    ]
    for name, row in found["rows"].items():
        errors, change = row.get("measured", {}), row.get("resumed", {})
        cells = [
            name,
            f"{row['bytes'] / 1e6:.1f}",
            f"{row['saving']:.1%}",
            f"{row['restore_cpu_s']:.2f}",
        ]
        cells += [
            f"{errors[kind]:.3%}" if errors else "exact"
            for kind in ("weights", "exp_avg", "exp_avg_sq")
        ]
        cells += [
            f"{change[kind]:+.5f}" if change else "" for kind in ("train_loss", "held_out_loss")
        ]
        lines.append(tuple(cells))
    noise = [
        ("one ulp", found["noise"]["one_ulp"]),
        *(("another order", one) for one in found["noise"]["other_order"]),
    ]
    lines += [
        (name, *[""] * 6, f"{one['train_loss']:+.5f}", f"{one['held_out_loss']:+.5f}")
        for name, one in noise
    ]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        "  ".join(cell.rjust(width) for cell, width in zip(line, widths, strict=True))
        for line in lines
    )


def main() -> None:
    """Print one JSON document; the table goes to standard error."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--width", type=int, default=256)
    parser.add_argument("--depth", type=int, default=4)
    parser.add_argument("--frozen-width", type=int, default=384)
    parser.add_argument("--warm", type=int, default=300)
    parser.add_argument("--resume", type=int, default=120)
    options = parser.parse_args()
    torch.set_num_threads(1)
    folder = Path(tempfile.mkdtemp(prefix="history-"))
    began_s = time.monotonic()
    try:
        found = measure(folder, options)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    machine = {
        "cpus": os.cpu_count(),
        "machine": platform.machine(),
        "python": platform.python_version(),
        "torch": torch.__version__,
    }
    facts = {
        "command": f"python -m bench.storage.history_size {' '.join(sys.argv[1:])}".strip(),
        "options": vars(options),
        "machine": machine,
    }
    facts |= {
        "num": NUM,
        "every": EVERY,
        "load": os.getloadavg()[2],
        "wall_s": round(time.monotonic() - began_s),
    }
    print(table(found), file=sys.stderr)
    json.dump(facts | found, sys.stdout, indent=1)
    print()


if __name__ == "__main__":
    main()
