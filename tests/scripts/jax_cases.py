"""The cases of test_jax.py that need one JAX process with four devices.

Reads "name folder" lines, and answers each in JSON.
"""

import dataclasses
import errno
import json
import os
import signal
import sys
import traceback
import warnings
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P
from typer.testing import CliRunner

import unbroken
from unbroken.cli.app import app
from unbroken.core.log import logger
from unbroken.core.ports import arm
from unbroken.integrations.jax import follow
from unbroken.loggers.rows import Rows
from unbroken.reporting.ledger import read_ledger
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at

GRID = Mesh(np.array(jax.devices()[:4]).reshape(2, 2), ("x", "y"))
PAIR = Mesh(jax.devices()[:2], ("x",))


class Pair(NamedTuple):
    first: object
    second: object


@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Layer:
    weight: object
    name: str = dataclasses.field(metadata={"static": True})


@jax.tree_util.register_pytree_node_class
class Unnamed:
    def __init__(self, *children):
        self.children = children

    def tree_flatten(self):
        return self.children, None

    @classmethod
    def tree_unflatten(cls, _, children):
        return cls(*children)


def noise(shape, dtype="float32", seed=0):
    return (np.random.default_rng(seed).normal(size=shape) * 3).astype(jnp.dtype(dtype))


def put(values, mesh, *spec):
    return jax.device_put(values, NamedSharding(mesh, P(*spec)))


def is_key(leaf):
    return isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def bits(tree):
    def of(leaf):
        values = np.asarray(jax.random.key_data(leaf) if is_key(leaf) else leaf)
        return (
            (str(leaf.dtype), leaf.shape, values.tobytes())
            if hasattr(leaf, "dtype")
            else (type(leaf), leaf)
        )

    return jax.tree.structure(tree), [of(leaf) for leaf in jax.tree.leaves(tree)]


def abstract(tree):
    def of(leaf):
        return (
            jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=leaf.sharding)
            if isinstance(leaf, jax.Array)
            else leaf
        )

    return jax.tree.map(of, tree)


def sample(seed, mesh=GRID, spec=("x", "y")):
    params = {
        "big": put(noise((512, 768), seed=seed), mesh, *spec),
        "half": put(noise((8, 4), "bfloat16", seed), mesh, None, "x"),
    }
    adam, rest = optax.adam(1.0).init(jax.tree.map(np.asarray, params))
    return {
        "params": params,
        "optimizer": (adam._replace(mu=params, count=jnp.int32(seed)), rest),
        "keys": Pair(
            jax.random.key(seed, impl="rbg"),
            put(jax.random.split(jax.random.key(seed), 4), mesh, "x"),
        ),
        "nodes": [
            Layer(put(noise(4, "int4", seed), mesh), "a"),
            Unnamed(jnp.asarray(noise(3, "float8_e4m3fn", seed)), None, seed),
        ],
        "odd": {
            3: put(np.zeros((0, 4)), mesh, None, "x"),
            4: noise(3, "bfloat16", seed),
            5: noise(2, "float64", seed),
        },
        "text": f"seed {seed}",
    }


def saved(folder, state, step=1):
    with unbroken.Store(folder) as store:
        store.save(step, state)
    return unbroken.Store(folder)


def flip_a_bit(folder, before=()):
    pack = max(set(folder.rglob("*.pack")) - set(before), key=lambda path: path.stat().st_size)
    raw = bytearray(pack.read_bytes())
    raw[len(raw) // 2] ^= 1
    pack.write_bytes(raw)


def case_a_pytree_comes_back_on_any_mesh_without_torch(folder):
    state = sample(1)
    store = saved(folder, state)
    explicit = Mesh(jax.devices()[:4], ("x",), axis_types=(AxisType.Explicit,))
    for template in (
        sample(2),
        sample(2, PAIR, (None, "x")),
        abstract(sample(2, explicit, ("x",))),
    ):
        loaded = store.load(into=template)
        assert bits(loaded) == bits(state)
        for ours, wanted in zip(jax.tree.leaves(loaded), jax.tree.leaves(template), strict=True):
            assert not hasattr(wanted, "sharding") or ours.sharding.is_equivalent_to(
                wanted.sharding, ours.ndim
            )
    assert not unbroken.open(folder).verify().bad
    with pytest.raises(ImportError):
        import torch  # noqa: F401


def case_the_state_root_does_not_depend_on_the_mesh(folder):
    for name, state in {
        "grid": sample(1),
        "pair": sample(1, PAIR, ("x",)),
        "other": sample(2),
    }.items():
        saved(folder / name, state)
    grid, pair, other = (
        unbroken.open(folder / name).steps()[0].root for name in ("grid", "pair", "other")
    )
    assert grid == pair != other


def case_without_a_template_the_arrays_are_numpy(folder):
    state = sample(1)
    loaded = saved(folder, state).load()
    assert type(loaded["params"]["half"]) is np.ndarray
    assert bits(loaded["optimizer"][0]["mu"]) == bits(state["params"])
    assert bits(loaded["keys"]["first"]) == bits(state["keys"].first)


def case_restored_arrays_behave_like_the_saved_ones(folder):
    weights = put(noise((1024, 128), "bfloat16"), GRID, "x")
    state = {
        "w": weights,
        "scale": jnp.asarray(0.5),
        "count": jnp.int32(3),
        "step": jnp.int32(7),
        "history": [1.0, 2.0],
        "best": 0.25,
    }
    store = saved(folder, state)
    loaded = store.load(into=state | {"step": 0, "history": [], "best": None})
    assert bits(loaded) == bits(state)
    # Fails for a count committed to one device.
    update = jax.jit(lambda w, scale, count, step: w * scale + count + step, donate_argnums=0)
    results = [
        update(*(one[name] for name in ("w", "scale", "count", "step"))) for one in (loaded, state)
    ]
    assert bits(results[0]) == bits(results[1])
    assert results[0].dtype == jnp.bfloat16, "the scale is weakly typed"


def case_a_template_that_does_not_fit_is_explained(folder):
    ones, key = np.ones(2, np.float32), jax.random.key(0)
    store = saved(
        folder,
        {"shape": jnp.array(ones), "type": jnp.array(ones), "old": jnp.array(ones), "key": key},
    )
    template = {
        "shape": jnp.zeros(3),
        "type": jnp.zeros(2, jnp.bfloat16),
        "new": jnp.zeros(1),
        "key": jax.random.key(0, impl="rbg"),
    }
    with pytest.raises(
        unbroken.LayoutMismatch,
        match=r"shape: stored as float32\[2\], but the template has float32\[3\]",
    ) as caught:
        store.load(into=template)
    assert (caught.value.missing, caught.value.unexpected, len(caught.value.mismatched)) == (
        ("new",),
        ("old",),
        3,
    )
    assert bits(store.load(into=template, strict=False, cast=True)) == bits(
        template | {"type": ones.astype(jnp.bfloat16)}
    )


def case_a_leaf_that_cannot_be_stored_is_named(folder):
    donated = jnp.ones(3)
    donated.delete()
    for leaf, text in ((donated, "deleted or donated"), (np.random.default_rng(), "a Generator")):
        with pytest.raises(TypeError, match=rf"a\[0\].second: cannot store .*{text}"):
            unbroken.Store(folder / "store").save(1, {"a": [Pair(jnp.ones(3), leaf)]})
    assert not (folder / "store").exists()


def case_a_damaged_checkpoint_is_passed_over(folder):
    saved(folder, sample(1), 1)
    before = list(folder.rglob("*.pack"))
    store = saved(folder, sample(2), 2)
    flip_a_bit(folder, before)
    with pytest.warns(unbroken.CheckpointWarning, match="loaded step 1"):
        assert bits(store.load(into=sample(3))) == bits(sample(1))


OPTIMIZER = optax.adam(0.1)


def initial(mesh=GRID):
    params = put(noise((8, 4)), mesh, "x")
    return Pair((params, OPTIMIZER.init(params)), jax.random.key(0))


@partial(jax.jit, donate_argnums=0)
def train_step(state):
    (params, moments), (key, used) = state.first, jax.random.split(state.second)
    loss, grads = jax.value_and_grad(
        lambda p: ((p - jax.random.normal(used, p.shape)) ** 2).mean()
    )(params)
    updates, moments = OPTIMIZER.update(grads, moments)
    return Pair((params + updates, moments), key), loss


def plain(num):
    state, losses = initial(), []
    for _ in range(num):
        state, loss = train_step(state)
        losses.append(float(loss))
    return state, losses


def train(folder, num, after=lambda run: None, template=None, **options):
    run, state = follow(
        folder, initial() if template is None else template, **{"lose_at_most": "3 steps"} | options
    )
    for step in run.steps(num):
        state, loss = train_step(state)
        run.step(state, loss, batch=np.arange(4) + step)
        run.log(double=2 * step)
        if after(run):
            break
    return state


def crash_at(step):
    def after(run):
        if run.completed == step:
            raise KeyError

    return after


def steps_of(folder):
    return [one.step for one in unbroken.open(folder).steps()]


def case_a_loop_resumes_to_the_bits_of_plain_jax_with_a_certificate(folder):
    for step in (2, 8):
        with pytest.raises(KeyError):
            train(folder / "run", 10, crash_at(step))
        assert steps_of(folder / "run")[-1] == step // 3 * 3
    state, losses = plain(10)
    for _ in range(2):  # a finished run only returns its state
        assert bits(train(folder / "run", 10)) == bits(state)
    train(folder / "reference", 10)
    found = unbroken.open(folder / "run").certify(folder / "reference")
    assert (
        found.problems,
        found.grade,
        found.steps,
        found.steps_lost_total,
        found.superseded_equal,
    ) == ([], "exact", 10, 2, True)
    rows = [row.values for row in Rows(tier_at(folder / "run")).after(0, 10)]
    assert rows == [
        {"loss": loss, "double": 2 * step, "samples": 4} for step, loss in enumerate(losses)
    ]
    assert len(read_ledger(Repository.open(tier_at(folder / "run"))).failures) == 2


def case_a_break_or_a_stop_request_saves_its_step(folder):
    train(folder, 10, lambda run: run.completed == 1)
    with pytest.raises(SystemExit) as caught:
        train(folder, 10, lambda run: run.completed == 4 and os.kill(os.getpid(), signal.SIGTERM))
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    assert (caught.value.code, steps_of(folder)) == (143, [1, 3, 4])


def case_intervals_milestones_and_the_best_checkpoint(folder):
    train(
        folder,
        6,
        lambda run: run.completed == 4 and run.save(milestone=True),
        lose_at_most="1h",
        keep=1,
    )
    assert steps_of(folder) == [4, 6]
    train(folder, 10, lose_at_most="0.001ms", keep=1, keep_best="double min 3")
    assert steps_of(folder) == [4, 6, 7, 10]


def case_options_come_from_the_environment_unless_they_are_given(folder):
    with mock.patch.dict(
        os.environ,
        UNBROKEN_LOSE_AT_MOST="2 steps",
        UNBROKEN_KEEP="2",
        UNBROKEN_COPY_TO=str(folder / "copy"),
    ):
        run, state = follow(folder / "run", {"w": jnp.ones(2)}, keep=9)
    for _ in run.steps(4):
        run.step(state)
    assert [one.step for one in unbroken.open(folder / "run").steps()] == [0, 2, 4]
    assert unbroken.open(folder / "copy").steps()[-1].step == 4
    with (
        mock.patch.dict(os.environ, UNBROKEN_LINEAGE="absent"),
        pytest.raises(unbroken.UnbrokenError, match="absent"),
    ):
        follow(folder / "run", state)


def case_an_automatic_interval_in_the_settings_means_the_default(folder):
    with mock.patch.dict(os.environ, UNBROKEN_LOSE_AT_MOST="auto"):
        run, _ = follow(folder / "run", {"w": jnp.ones(2)})
    with run:
        assert run._interval.seconds == 60


def case_a_command_that_needs_torch_names_the_extra(folder):
    with unbroken.Store(folder / "run") as store:
        store.save(1, {"w": jnp.ones(2)})
    result = CliRunner().invoke(app, ["export", str(folder / "run"), "--to", str(folder / "out")])
    assert result.exit_code == 2 and "unbroken[torch]" in result.output


def case_a_failed_save_is_a_warning_until_the_last_one(folder):
    failing = {2}

    def fail():
        fail.count += 1
        if fail.count in failing:
            raise OSError(errno.ENOSPC, "No space left on device")

    def settle(run):
        run._store._background.join(60)

    fail.count = 0
    arm("saving.before_commit", fail)
    try:
        with pytest.warns(
            unbroken.SaveWarning,
            match="not protected since step 0: step 3 was not saved.*No space.*free space",
        ):
            train(folder, 7, after=settle)
        found = unbroken.open(folder).certify()
        assert (found.problems, found.steps, found.steps_lost_total, steps_of(folder)) == (
            [],
            7,
            0,
            [0, 6, 7],
        )
        assert any(
            '"unprotected"' in path.read_text() for path in folder.glob("runs/main/journal/*")
        )
        failing.add(fail.count + 1)
        with pytest.raises(unbroken.SaveFailed, match="step 8 was not saved"):
            train(folder, 8)
        failing.add(fail.count + 1)
        with pytest.raises(
            unbroken.GaveUp, match="not protected since step 7: step 9 was not saved"
        ):
            train(folder, 900, after=settle, if_unprotected="stop")
    finally:
        arm("saving.before_commit", None)


def case_another_mesh_lowers_the_grade(folder):
    train(folder, 2, template=abstract(initial()), init=initial)
    with pytest.warns(unbroken.EnvironmentChanged, match="'x': 2, 'y': 2"):
        run, state = follow(folder, initial(PAIR), init=pytest.fail)
    assert bits(state) == bits(plain(2)[0])
    run.close()
    assert unbroken.open(folder).certify().grade == "inexact"


def case_a_step_that_reshards_the_state_is_reported(folder):
    for spec, count in ((("x",), 0), (("y",), 1)):
        run, _ = follow(folder / spec[0], {"w": put(noise(4), GRID, "x"), "count": jnp.int32(0)})
        with mock.patch.object(logger, "warning") as warning:
            for _ in run.steps(2):
                run.step({"w": put(noise(4), GRID, *spec), "count": put(np.int32(1), GRID)})
        assert warning.call_count == count
    assert "state['w']" in warning.call_args[0][0]


def case_misuse_of_the_loop_is_explained(folder):
    with pytest.raises(unbroken.NoCheckpoint):
        follow(folder / "run", initial(), resume="must")
    run, _ = follow(folder / "run", initial())
    with pytest.raises(RuntimeError, match=r"without run\.step"), run:
        list(run.steps(2))
    with pytest.raises(unbroken.Refused, match="a run exists"):
        follow(folder / "run", initial(), resume="never")
    with pytest.raises(unbroken.Refused, match="a JAX run"):
        saved(folder / "run", initial())
    with pytest.raises(unbroken.LayoutMismatch):
        follow(folder / "run", sample(1))
    request = json.dumps(
        {"directory": "run", "source": "main", "lineage": "replay", "step": 1, "report": "report"}
    )
    with (
        mock.patch.dict(os.environ, UNBROKEN_REPLAY=request),
        pytest.raises(unbroken.Refused, match="materialize"),
    ):
        follow(folder / "run", initial())


def case_orbax_checkpoints_are_imported(folder):
    import orbax.checkpoint as ocp

    def state(seed):
        return {
            name: value for name, value in sample(seed).items() if name not in ("odd", "text")
        } | {"by_int": {3: jnp.full(2, seed)}}

    with ocp.CheckpointManager(folder / "manager") as manager:
        for step in (5, 10):
            manager.save(step, args=ocp.args.StandardSave(state(step)))
    for name, step, wanted in (
        ("manager", None, 10),
        ("manager", 5, 5),
        ("manager/5/default", None, 5),
    ):
        made = unbroken.import_checkpoint(
            folder / name, target := folder / f"{len(name)}-{step}", step
        )
        assert (made.format, made.step, made.not_stored) == ("orbax", wanted, [])
        assert bits(unbroken.Store(target).load(into=state(0))) == bits(state(wanted))
    handler = ocp.CompositeCheckpointHandler(
        state=ocp.PyTreeCheckpointHandler(use_ocdbt=False, use_zarr3=True),
        data=ocp.JsonCheckpointHandler(),
    )
    items = {"state": {"w": state(1)["params"]["half"], "name": "a"}, "data": {"shard": [1, 2]}}
    ocp.Checkpointer(handler).save(
        folder / "items",
        ocp.args.Composite(
            state=ocp.args.PyTreeSave(items["state"]), data=ocp.args.JsonSave(items["data"])
        ),
    )
    unbroken.import_checkpoint(folder / "items", folder / "both")
    assert bits(unbroken.Store(folder / "both").load()) == bits(items)
    next(path for path in (folder / "items/state/w/c").rglob("*") if path.is_file()).unlink()
    with pytest.raises(unbroken.Damaged, match="state: w"):
        unbroken.import_checkpoint(folder / "items", folder / "torn")
    assert not list(folder.glob("*torn*"))


if __name__ == "__main__":
    warnings.simplefilter("error", unbroken.SaveWarning)
    for line in sys.stdin:
        name, _, folder = line.strip().partition(" ")
        try:
            globals()[f"case_{name}"](Path(folder))
            print(json.dumps(""), flush=True)
        except BaseException:
            print(json.dumps(traceback.format_exc()), flush=True)
