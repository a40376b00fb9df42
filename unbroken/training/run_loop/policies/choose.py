"""Build the recovery policy that `--policy` names, or refuse a run that it cannot serve.

Under the async and shadow policies, the survivors compute a lost rank's micro-batches. So a run is
refused, for example, if only that rank's loader could produce them.
"""

from __future__ import annotations

from unbroken.core.errors import Refused
from unbroken.core.ports import environment
from unbroken.state import sharded
from unbroken.training.connections import Connections
from unbroken.training.live_state import LiveState
from unbroken.training.run_loop.data.loader import OrderedSource
from unbroken.training.run_loop.policies.asynchronous import Async, Shadow
from unbroken.training.run_loop.policies.barrier import Barrier
from unbroken.training.run_loop.policies.base import Policy
from unbroken.training.run_loop.step.extrapolation import has_momentum
from unbroken.training.run_loop.step.sharded import max_shards
from unbroken.training.session.session import Session
from unbroken.training.settings import RunSettings
from unbroken.worker.standby.parking import end_set_up, parking


def choose_policy(session: Session) -> Policy:
    """Return the policy of a run that is about to open.

    A hot standby waits here. Raises Refused, naming the alternative.
    """
    context = session.context
    if not context.settings.policy.continues:
        return Barrier(session)
    if (parked := parking()) is not None:  # a peer's live state will be newer than any checkpoint
        parked.report(f"at Run, and holds no state under --policy {context.settings.policy.name}")
        parked.is_promoted.wait()
        context.moments["process"] = context.settings.clock.monotonic()
    end_set_up()
    options, shards = context.settings.policy, max_shards(context.live.state)
    if reason := _obstacle(context.settings, context.connections, context.live) or (
        _sharded_obstacle(context.settings, context.live, shards)
        if context.live.state.is_sharded
        else ""
    ):
        raise Refused(f"--policy {options.name} {reason}")
    return (Shadow if options.name == "shadow" else Async)(session, shards)


def _obstacle(settings: RunSettings, connections: Connections, live: LiveState) -> str:
    config, options = settings.config, settings.policy
    if not connections.launcher.is_connected:
        return "needs the launcher: start the script with `unbroken run`, or unset UNBROKEN_POLICY"
    if not isinstance(live.source, OrderedSource):
        return (
            "needs data that any rank can load: use unbroken.Batches or unbroken.Sampler, or "
            "--policy barrier"
        )
    if config.reduce == "ring":
        return (
            'moves units between ranks, which reduce="ring" cannot: remove that option, or use '
            "--policy barrier"
        )
    if config.batch_scaling != "keep":
        return (
            "keeps the global batch while ranks are absent: remove "
            f"batch_scaling={config.batch_scaling!r}, or use --policy barrier"
        )
    if options.shadows and config.verify:
        return "verifies gradients by itself: remove verify=, or use --policy async"
    if options.compensate == "extrapolate" and not all(
        map(has_momentum, live.state.parts.optimizers.values())
    ):
        return (
            "with --compensate extrapolate needs an optimizer with momentum, such as AdamW: use "
            "--compensate reweight or replay"
        )
    return ""


def _sharded_obstacle(settings: RunSettings, live: LiveState, shards: int) -> str:
    state, world_size = live.state, int(environment("WORLD_SIZE"))
    owned = {
        id(p)
        for _, module in sharded.named_fsdp_modules(state.parts.models)
        for p in module.parameters()
    }
    meshes = [p.device_mesh for p in state.parameters().values() if sharded.is_distributed(p)]  # type: ignore[attr-defined]
    if shards == world_size:
        return (
            "needs at least 2 replicas of the model, and FSDP has 1: shard over a (replicas, "
            "shards) mesh, or use --policy barrier"
        )
    if not owned or any(tuple(mesh.shape) != (world_size // shards, shards) for mesh in meshes):
        return (
            "supports sharded models on one (replicas, shards) mesh, without tensor parallelism: "
            "use --policy barrier"
        )
    if (shadows := settings.policy.shadows) >= (replicas := world_size // shards):
        return (
            f"with --shadows {shadows} needs more than the {replicas} replicas of this mesh: use "
            f"--shadows {replicas - 1} or fewer"
        )
    return ""
