"""A sharded JAX loop with Optax, and four lines changed.

It needs no torch. Kill it at any time, and start it again.

JAX_PLATFORMS=cpu JAX_NUM_CPU_DEVICES=4 python examples/train_jax.py runs/jax [STEPS]
unbroken certify runs/jax
"""

import hashlib
import sys
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from unbroken.integrations.jax import follow  # added


class State(NamedTuple):
    params: Any
    opt_state: Any
    key: jax.Array


mesh = Mesh(jax.devices(), ("data",))
optimizer = optax.chain(
    optax.clip_by_global_norm(1.0),
    optax.adamw(optax.exponential_decay(3e-3, 2000, 0.5), mu_dtype=jnp.bfloat16),
)


def init():
    key, *keys = jax.random.split(jax.random.key(0), 4)
    params = [
        jax.random.normal(k, shape) / shape[0] ** 0.5
        for k, shape in zip(keys, [(3, 128), (128, 128), (128, 2)], strict=True)
    ]
    return State(params, optimizer.init(params), key)


def sharding_of(leaf):
    """Shard by rows where they divide evenly, and replicate the rest."""
    return NamedSharding(
        mesh,
        PartitionSpec("data") if leaf.ndim and leaf.shape[0] % mesh.size == 0 else PartitionSpec(),
    )


shardings = jax.tree.map(sharding_of, jax.eval_shape(init))


@partial(jax.jit, out_shardings=NamedSharding(mesh, PartitionSpec("data")))
def batch_at(step):
    """Two noisy spirals. The data depends only on the step, so it needs no state."""
    first, second = jax.random.split(jax.random.fold_in(jax.random.key(1), step))
    labels, angles = jnp.arange(64) % 2, jax.random.uniform(first, (64,)) * 3 * jnp.pi
    points = jnp.stack([jnp.cos(angles), jnp.sin(angles)], 1) * (angles * (0.5 - labels))[:, None]
    return jnp.pad(
        points + 0.2 * jax.random.normal(second, (64, 2)), ((0, 0), (0, 1)), constant_values=1
    ), labels


def loss_of(params, batch, key):
    hidden = jax.nn.gelu(batch[0] @ params[0])
    hidden = hidden * jax.random.bernoulli(key, 0.9, hidden.shape) / 0.9
    return optax.softmax_cross_entropy_with_integer_labels(
        jax.nn.gelu(hidden @ params[1]) @ params[2], batch[1]
    ).mean()


@partial(jax.jit, donate_argnums=0, out_shardings=(shardings, None))
def train_step(state, batch):
    key, dropout_key = jax.random.split(state.key)
    loss, grads = jax.value_and_grad(loss_of)(state.params, batch, dropout_key)
    updates, opt_state = optimizer.update(grads, state.opt_state, state.params)
    return State(optax.apply_updates(state.params, updates), opt_state, key), loss


state = jax.jit(init, out_shardings=shardings)()
run, state = follow(sys.argv[1], state, lose_at_most="1s")  # added
for step in run.steps(int(sys.argv[2]) if sys.argv[2:] else 10_000):  # was: range(...)
    state, loss = train_step(state, batch_at(step))
    run.step(state, loss)  # added
    if step % 100 == 0:
        print(f"step {step} loss {loss:.4f}", flush=True)

arrays = jax.device_get(jax.tree.leaves(state._replace(key=jax.random.key_data(state.key))))
print(
    "SHA-256 of the final state:",
    hashlib.sha256(b"".join(array.tobytes() for array in arrays)).hexdigest(),
)
