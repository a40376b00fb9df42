"""Save and restore a sharded JAX state of 706 MB, beside Orbax.

    python -m bench.storage.jax_store [--rounds 5]

The state has the shapes of a GPT with AdamW and random float32 values, and is sharded by rows over
four CPU devices. All values change in each round, so no chunk is reused. The methods alternate
their order, and each ratio is the median of the rounds' ratios.

"blocked" is the time until the call returns, and "save" until the method reports completion.
Restores start with an empty page cache and end when all arrays are ready. "reshard" restores onto
two devices, by columns. Orbax compresses by default, so it also runs without.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

os.environ.update(JAX_PLATFORMS="cpu", JAX_NUM_CPU_DEVICES="4")

import jax
import numpy as np
import optax
import orbax.checkpoint as ocp
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import unbroken

WIDTH = 640


def make_state(depth: int) -> Any:
    layer = {
        "qkv": (WIDTH, 3 * WIDTH),
        "out": (WIDTH, WIDTH),
        "up": (WIDTH, 4 * WIDTH),
        "down": (4 * WIDTH, WIDTH),
        "norm": (WIDTH,),
    }
    params = [
        {name: jax.ShapeDtypeStruct(shape, np.float32) for name, shape in layer.items()}
        for _ in range(depth)
    ]
    rng, mesh = np.random.default_rng(0), Mesh(jax.devices(), ("x",))

    def fill(leaf: Any) -> jax.Array:
        values = rng.standard_normal(leaf.shape, np.float32).astype(leaf.dtype)
        return jax.device_put(
            values, NamedSharding(mesh, PartitionSpec("x") if leaf.ndim else PartitionSpec())
        )

    return jax.tree.map(
        fill, {"params": params, "opt_state": jax.eval_shape(optax.adamw(1e-3).init, params)}
    )


def template_of(state: Any, *, reshard: bool) -> Any:
    def of(leaf: jax.Array) -> jax.ShapeDtypeStruct:
        by_columns = NamedSharding(
            Mesh(jax.devices()[:2], ("x",)),
            PartitionSpec(None, "x") if leaf.ndim == 2 else PartitionSpec(),
        )
        return jax.ShapeDtypeStruct(
            leaf.shape, leaf.dtype, sharding=by_columns if reshard else leaf.sharding
        )

    return jax.tree.map(of, state)


class Unbroken:
    def __init__(self, folder: Path) -> None:
        self.folder, self._store = folder, unbroken.Store(folder, keep=2)
        self.save, self.wait, self.close = self._store.save, self._store.wait, self._store.close

    def load(self, step: int, template: Any) -> Any:
        return unbroken.Store(self.folder).load(step, into=template)


class Orbax:
    def __init__(self, folder: Path, *, compress: bool) -> None:
        options = ocp.CheckpointManagerOptions(max_to_keep=2, enable_background_delete=True)
        self.folder = folder
        self._manager = ocp.CheckpointManager(
            folder,
            options=options,
            item_handlers=ocp.PyTreeCheckpointHandler(use_compression=compress),
        )
        self.wait, self.close = self._manager.wait_until_finished, self._manager.close

    def save(self, step: int, state: Any) -> None:
        self._manager.save(step, args=ocp.args.PyTreeSave(state))

    def load(self, step: int, template: Any) -> Any:
        return self._manager.restore(
            step,
            args=ocp.args.PyTreeRestore(
                template, ocp.checkpoint_utils.construct_restore_args(template)
            ),
        )


def empty_page_cache(folder: Path) -> None:
    os.sync()
    for path in folder.rglob("*"):
        try:
            fd = os.open(path, os.O_RDONLY)
        except FileNotFoundError:  # retention has just removed it
            continue
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        os.close(fd)


def timed(action: Callable[..., Any], *args: Any) -> tuple[float, Any]:
    began = time.perf_counter()
    result = jax.block_until_ready(action(*args))
    return time.perf_counter() - began, result


def measure(method: Unbroken | Orbax, step: int, state: Any) -> dict[str, float]:
    os.sync()
    cpu_s = time.process_time()
    seconds = {"blocked": timed(method.save, step, state)[0]}
    seconds["save"] = seconds["blocked"] + timed(method.wait)[0]
    seconds["save_cpu"] = time.process_time() - cpu_s
    for name in ("restore", "reshard"):
        template = template_of(state, reshard=name == "reshard")
        empty_page_cache(method.folder)
        cpu_s = time.process_time()
        seconds[name], loaded = timed(method.load, step, template)
        seconds[f"{name}_cpu"] = time.process_time() - cpu_s
        if not step:
            assert all(map(np.array_equal, jax.tree.leaves(loaded), jax.tree.leaves(state)))
        del loaded
        gc.collect()
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--depth", type=int, default=12)
    options = parser.parse_args()
    machine = {
        "cpus": os.cpu_count(),
        "jax": jax.__version__,
        "orbax": ocp.__version__,
        "load_before": os.getloadavg()[0],
    }
    state = make_state(options.depth)
    change = jax.jit(
        lambda tree: jax.tree.map(lambda leaf: (leaf * 1.01).astype(leaf.dtype), tree),
        donate_argnums=0,
    )
    with tempfile.TemporaryDirectory(prefix="jax-store-") as folder:
        methods: dict[str, Unbroken | Orbax] = {
            "unbroken": Unbroken(Path(folder, "unbroken")),
            "orbax": Orbax(Path(folder, "orbax"), compress=True),
            "orbax_uncompressed": Orbax(Path(folder, "raw"), compress=False),
        }
        rounds = []
        for step in range(options.rounds + 1):
            state = jax.block_until_ready(change(state))
            rounds.append(
                {
                    name: measure(methods[name], step, state)
                    for name in list(methods)[:: -1 if step % 2 else 1]
                }
            )
        for method in methods.values():
            method.close()
    del rounds[0]  # it allocates buffers and checks the values
    columns = list(rounds[0]["unbroken"])
    result = {
        "command": " ".join(["python -m bench.storage.jax_store", *sys.argv[1:]]),
        "machine": machine | {"load_after": os.getloadavg()[0]},
        "state_bytes": sum(leaf.nbytes for leaf in jax.tree.leaves(state)),
        "seconds": {
            name: {column: [round(one[name][column], 3) for one in rounds] for column in columns}
            for name in methods
        },
        "unbroken_over": {
            name: {
                column: round(
                    median(one["unbroken"][column] / one[name][column] for one in rounds), 3
                )
                for column in columns
            }
            for name in list(methods)[1:]
        },
    }
    print(json.dumps(result, indent=1))


if __name__ == "__main__":
    main()
