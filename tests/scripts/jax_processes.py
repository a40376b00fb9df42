"""One process of a JAX job on loopback: python jax_processes.py PORT INDEX COUNT FOLDER TASK..."""

import errno
import os
import signal
import sys
import traceback
from pathlib import Path

import jax

port, index, count = map(int, sys.argv[1:4])
address, folder = f"127.0.0.1:{port}", Path(sys.argv[4])
jax.distributed.initialize(
    address, count, index, cluster_detection_method="deactivate", coordinator_bind_address=address
)

import numpy as np  # noqa: E402
import pytest  # noqa: E402
from jax.sharding import Mesh, NamedSharding  # noqa: E402
from jax.sharding import PartitionSpec as P  # noqa: E402

import unbroken  # noqa: E402
from unbroken.checkpoint.node_writer import NodeWriter  # noqa: E402
from unbroken.checkpoint.staging import Staging  # noqa: E402
from unbroken.integrations.jax import follow  # noqa: E402
from unbroken.store.packs.loading import Chunks  # noqa: E402

MESH = Mesh(jax.devices(), ("x",))
SHAPE = (3072, 768)
SPECS = {"rows": P("x"), "columns": P(None, "x"), **{f"copy{n}": P() for n in range(3)}}
ARRAY_BYTES = 4 * SHAPE[0] * SHAPE[1]


def values(name, step):
    return np.random.default_rng([step, *name.encode()]).random(SHAPE, np.float32)


def state_at(step, specs=SPECS):
    make = jax.make_array_from_callback
    arrays = {
        name: make(SHAPE, NamedSharding(MESH, spec), values(name, step).__getitem__)
        for name, spec in specs.items()
    }
    return arrays | {"step": step, "key": jax.random.key(step), "position": 0}


def check(state, step):
    assert state["step"] == step and state["key"] == jax.random.key(step)
    for name in SPECS:
        assert all(
            np.array_equal(shard.data, values(name, step)[shard.index])
            for shard in state[name].addressable_shards
        ), name


def spy(kind, name, measure):
    seen, plain = [], getattr(kind, name)
    setattr(
        kind,
        name,
        lambda self, first, *rest: seen.append(measure(self, first)) or plain(self, first, *rest),
    )
    return seen


def full_disk(*args, **options):
    raise OSError(errno.ENOSPC, "No space left on device")


def save():
    staged = spy(Staging, "place", lambda _, items: sum(item.nbytes for item in items))
    with unbroken.Store(folder / "store") as store:
        store.save(1, state_at(1), wait=True)
        assert staged[0] < 1.01 * len(SPECS) * ARRAY_BYTES / count, (
            "each process stages an equal share"
        )
        with pytest.raises(unbroken.Refused, match="does not follow step 1"):
            store.save(1, state_at(1))
        with (
            pytest.MonkeyPatch.context() as patch,
            pytest.raises(unbroken.SaveFailed, match="No space"),
        ):
            if index == 1:
                patch.setattr(NodeWriter, "write", full_disk)
            store.save(2, state_at(2), wait=True)
        with pytest.warns(
            unbroken.CheckpointWarning, match="^position: differs between the processes"
        ):
            store.save(2, state_at(2) | {"position": index})
        store.save(3, state_at(3))
        check(store.load(into=state_at(0)), 3)
    if index == 0:  # the same state from one process
        with unbroken.Store(folder / "alone") as store:
            store.save(
                3,
                {name: jax.numpy.asarray(values(name, 3)) for name in SPECS}
                | {"step": 3, "key": jax.random.key(3), "position": 0},
            )


def load():
    """The caller has damaged a share of step 3."""
    template = state_at(0, dict.fromkeys(SPECS, P("x")))
    with pytest.warns(unbroken.CheckpointWarning, match="loaded step 2"):
        check(unbroken.Store(folder / "store").load(into=template), 2)
    read = [
        spy(
            Chunks,
            name,
            lambda chunks, number: (chunks.refs[number].id, chunks.refs[number].raw_bytes),
        )
        for name in ("into", "_read")
    ]
    unbroken.Store(folder / "store").load(2, into=template)
    # Half of the rows, in whole chunks: of 9 MiB, 5 if stored by rows, 6 by columns, and up to 8 if
    # stored whole in chunks of 4 MiB.
    assert (
        0.5 * len(SPECS) * ARRAY_BYTES
        <= sum(dict(read[0] + read[1]).values())
        < (5 + 6 + 3 * 8 + 1) << 20
    )


def train(name, stop_at=None, lose_at_most="50ms"):
    step_fn = jax.jit(
        lambda w: (w * 0.9 + w.std(), w.mean()),
        out_shardings=(NamedSharding(MESH, P("x")), None),
        donate_argnums=0,
    )
    run, state = follow(
        folder / name, state_at(0, {"rows": P("x")})["rows"], lose_at_most=lose_at_most
    )
    for step in run.steps(12):
        state, loss = step_fn(state)
        run.step(state, loss)
        if step == stop_at and index == count - 1:
            os.kill(os.getpid(), signal.SIGUSR1)


def loop():
    train("reference", lose_at_most="1h")
    with pytest.raises(SystemExit):
        train("run", stop_at=1)
    assert 2 <= unbroken.Store(folder / "run").latest() < 12
    train("run")


try:
    for name in sys.argv[5:]:
        globals()[name]()
except BaseException:
    traceback.print_exc()
    os._exit(1)  # at a normal exit, JAX would wait minutes for the others
