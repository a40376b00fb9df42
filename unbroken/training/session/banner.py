"""The startup banner: where the run resumes, which resources it needs, and what has changed since
the checkpoint.
"""

from __future__ import annotations

import os
import warnings
from pathlib import Path

from unbroken.core.errors import EnvironmentChanged
from unbroken.core.host.hosts import (
    LOCAL_DISK_VARIABLE,
    interface_towards,
    is_loopback,
    own_node_name,
)
from unbroken.core.host.interfaces import named_interface, requested_interfaces
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.limits import MAX_SLOTS, NUM_SLOTS
from unbroken.core.log import logger
from unbroken.core.options.intervals import Interval
from unbroken.core.ports import SystemClock, environment, unix_time
from unbroken.core.protocol.messages import Plan
from unbroken.core.readable.amounts import counted, size
from unbroken.core.readable.wear import Wear
from unbroken.health.doctor.capacity import Needs, judge_disk
from unbroken.health.doctor.findings import Finding
from unbroken.planner.quantities import duration
from unbroken.planner.tuning import DEFAULT_INTERVALS_S, AutoInterval
from unbroken.snapshot.allocator import slot_directory
from unbroken.store.tiers.choose import local_folder
from unbroken.training.config import RunConfig, startup_variables_warning
from unbroken.training.schedulers import warn_of_unsaved_plateau
from unbroken.training.session.context import RunContext
from unbroken.training.session.generation import Generation
from unbroken.training.session.interval_tuner import first_interval
from unbroken.training.snapshots.memory_plan import MemoryPlan
from unbroken.worker.attach.trainings import current_training
from unbroken.worker.link import Ask, tell
from unbroken.worker.start_reason import attempt

GRADES = {
    "equal-world-size": (
        "this loader keeps its own order, which depends on the number of ranks; unbroken.Batches "
        "does not"
    ),
    "order-only": (
        "the order of samples is kept, random augmentation is not; wrap the data set as "
        "unbroken.keyed(dataset)"
    ),
}
"""Why a data source of each grade but "exact" may not resume exactly, and the remedy."""


def announce(context: RunContext, generation: Generation, memory: MemoryPlan) -> None:
    """Log the banner on rank 0.

    The first rank of each node warns if its snapshots do not fit in memory.
    """
    plan = generation.plan
    local = local_folder(context.settings.directory, plan.run_id)
    # After the job has run out of memory, the launcher has said why, and much may be free now.
    launch = tell(Ask())
    is_explained = launch is not None and launch.lacks_memory
    warns = context.exchange.rank == context.connections.nodes.first_rank and not is_explained
    if memory.disk_bytes and warns:
        logger.warning(
            f"{own_node_name()}: {size(memory.available_bytes)} of host memory are available, "
            f"which is too little for all snapshots. {NUM_SLOTS - memory.slots_on_disk} of "
            f"{NUM_SLOTS} stay in memory, and {size(memory.disk_bytes)} are staged on disk "
            f"in {slot_directory(local, memory.disk_bytes)}. This is slower. To avoid it, raise "
            "the job's memory limit"
        )
    if not memory.keeps_copies and warns:
        logger.warning(
            f"{own_node_name()}: copies of another node's snapshots need "
            f"{size(memory.peer_bytes)} of host memory, which do not fit. If that node is lost, "
            "the run resumes from storage. To avoid it, raise the job's memory limit"
        )
    if context.exchange.rank != 0:
        return
    if memory.num_slots < MAX_SLOTS and context.config.snapshot_every != "off" and not is_explained:
        logger.info(
            "Host memory is short, so a node keeps two snapshots instead of three. A failure "
            f"during a checkpoint may then repeat more steps. The run {describe_memory(memory)}."
        )
    is_restart = (
        bool(attempt())
        and plan.source != "fresh"
        and plan.stored_world_size == context.exchange.world_size
    )
    # Log the settings once per launch: not after a restart, a rollback or a rejoin.
    logs_settings = not context.has_logged_settings and not is_restart
    failed_s = None if launch is None else launch.failed_s
    logger.info(_describe_start(context, plan, memory, failed_s, has_settings=logs_settings))
    if logs_settings and len(context.connections.nodes.groups) > 1:
        logger.info(describe_peer_network())
    if plan.early:
        logger.info(f"Repeating the evaluation or save that follows step {plan.step}.")
    if plan.source != "fresh" and plan.last_step > plan.step:
        steps = counted(plan.last_step - plan.step, "step")
        logger.info(f"Repeating {steps}, up to step {plan.last_step}.")
    if logs_settings:
        context.has_logged_settings = True
        _log_settings(context, plan, memory, local)
    if plan.source == "fresh":
        warn_of_unsaved_plateau(context.live.state.parts)
    for note in (*plan.notes, *generation.notes, *context.live.state.notes):
        logger.info(note)
    _warn_of_differences(generation)


def _warn_of_differences(generation: Generation) -> None:
    change = generation.split_change
    for difference in generation.differences:
        text = f"changed since the checkpoint, so the bits may differ: {difference}"
        if current_training() is None:
            warnings.warn(text, EnvironmentChanged, stacklevel=6)
        # An attached script has no line that a Python warning could point to. A resize that keeps
        # each step has a message of its own.
        elif not (change is not None and change.keeps_steps and difference == str(change)):
            logger.warning(text)


def _describe_start(
    context: RunContext,
    plan: Plan,
    memory: MemoryPlan,
    failed_s: float | None,
    *,
    has_settings: bool,
) -> str:
    """Return one sentence. A restart leaves out what the launch has said already."""
    where = context.settings.directory
    if context.config.lineage != MAIN_LINEAGE:
        where += f", lineage {context.config.lineage}"
    settings = ""
    if context.settings.is_followed:  # under `Run`, `_log_details` logs these settings
        settings = f", with {_interval(context, memory)}"
        if device_bytes := memory.device_bytes + context.exchange.device_bytes:
            settings += f" and up to {size(device_bytes)} per device"
    if plan.source == "fresh" and plan.step:
        return f"Starting at step {plan.step} in {where}{settings}."
    if plan.source == "fresh":
        return f"Starting a new run in {where}{settings}."
    source = "memory snapshot" if plan.source == "memory" else "checkpoint"
    source = "snapshot on local disks" if plan.is_on_local_disks else source
    resumed = f"Resumed from step {plan.step} ({source})"
    if failed_s is None:
        resumed += f" in {context.settings.clock.monotonic() - context.moments['process']:.1f} s"
    else:
        resumed += f", {max(0.0, unix_time(SystemClock()) - failed_s):.0f} s after the failure"
    return f"{resumed}, from {where}{settings}." if has_settings else f"{resumed}."


def _log_settings(context: RunContext, plan: Plan, memory: MemoryPlan, local: str) -> None:
    config, disk = context.config, _judge_room(context, memory.state_bytes)
    if not context.settings.is_followed:
        _log_details(context, plan, memory, disk)
    if strange := startup_variables_warning():
        logger.warning(strange)
    if config.copy_to:
        logger.info(describe_backups(config, memory.state_bytes))
    if local != context.settings.directory:
        logger.info(f"local files, such as metrics.jsonl, are in {local}")
    if disk is not None and disk.remedy:
        logger.warning(f"{disk.name}: {disk.remedy}")
    if folder := environment(LOCAL_DISK_VARIABLE):
        _warn_of_small_local_disk(Path(folder).absolute(), memory, config.interval)
    is_usual = context.live.source.grade == "exact" or (
        context.settings.is_followed and context.live.source.grade == "equal-world-size"
    )
    if not is_usual:
        logger.info(
            "exact resume is limited: "
            f"{getattr(context.live.source, 'limit', '') or GRADES[context.live.source.grade]}"
        )


def _warn_of_small_local_disk(folder: Path, memory: MemoryPlan, interval: Interval) -> None:
    """Warn if the limit on its wear makes the local disk's snapshots rarer than checkpoints."""
    written_bytes = memory.changing_bytes + memory.keeps_copies * memory.peer_bytes
    # The agent creates the folder at its first write.
    existing = next(filter(os.path.exists, (folder, *folder.parents)))
    wear = Wear.of(str(existing), written_bytes, 1.0)
    pause_s = wear.gentle_interval_s(1.0)
    if pause_s > max(interval.seconds or 0.0, DEFAULT_INTERVALS_S[-1]):
        logger.warning(
            f"{LOCAL_DISK_VARIABLE}={folder}: to limit its wear, this disk of "
            f"{size(wear.disk_bytes)} gets a snapshot of {size(written_bytes)} only every "
            f"{duration(pause_s)}, and when the job stops. After a crash, the last checkpoint "
            "will usually be newer. To keep snapshots more often, use a larger disk"
        )


def describe_peer_network() -> str:
    """Name the interface on which this node serves its snapshots to the others."""
    master = environment("MASTER_ADDR")
    if is_loopback(master):
        return "Snapshots reach other nodes over the loopback interface."
    if (named := named_interface()) is not None:
        link = f"{named.name} ({named.address})"
        return f"Snapshots reach other nodes over {link}, as {named.variable} says."
    interface = interface_towards(master)
    route = (
        f"the route to {master or 'node 0'}"
        if interface in (None, "lo")
        else f"{interface}, the route to {master}"
    )
    if requested := " and ".join(
        f"{name}={value}" for name, value in requested_interfaces().items()
    ):
        return (
            f"Snapshots reach other nodes over {route}, because no running interface with a "
            f"routable address matches {requested}."
        )
    return (
        f"Snapshots reach other nodes over {route}, until probes find a faster link. "
        "NCCL_SOCKET_IFNAME or GLOO_SOCKET_IFNAME selects an interface."
    )


def _interval(context: RunContext, memory: MemoryPlan) -> Interval:
    return first_interval(context.settings, memory, len(context.connections.nodes.groups))


def _describe_wear(context: RunContext, memory: MemoryPlan) -> str:
    """Return a sentence on the disk's wear if the user has fixed the interval in seconds, or ""."""
    interval = context.config.interval
    if not interval.seconds or isinstance(interval, AutoInterval) or context.config.is_paced:
        return ""
    wear = Wear.of(context.settings.directory, memory.changing_bytes, interval.seconds)
    return f" This node's checkpoints write up to {wear}."


def _log_details(context: RunContext, plan: Plan, memory: MemoryPlan, disk: Finding | None) -> None:
    config, world_size = context.config, context.exchange.world_size
    num_units = context.settings.num_units
    units = counted(num_units, "unit")
    ranks = counted(world_size, "rank")
    threads = counted(plan.options["threads"], "thread")
    logger.info(f"generation {plan.generation}; {units} per step on {ranks}, {threads} each")
    if (idle := world_size - num_units) > 0:
        logger.info(
            f"{idle} of {world_size} ranks have nothing to compute: units={num_units} was "
            "fixed when the run was created"
        )
    logger.info(f"{_interval(context, memory)}; {describe_memory(memory)}")
    if context.exchange.device_bytes:
        logger.info(
            f"communication buffers of unbroken take {size(context.exchange.device_bytes)} on "
            f"{context.settings.device}"
        )
    if config.origins:
        logger.info(", ".join(config.origins))
    if disk is not None:
        logger.info(f"needs {disk.seen}.{_describe_wear(context, memory)}")


def describe_memory(memory: MemoryPlan) -> str:
    """Describe the memory that the run adds on this node."""
    parts = (
        f"{size(memory.snapshot_bytes)} for snapshots, {size(memory.buffer_bytes)} for gradients"
    )
    parts += (
        f", {size(memory.peer_bytes)} for peer copies"
        if memory.peer_bytes and memory.keeps_copies
        else ""
    )
    text = (
        f"adds {size(memory.host_bytes)} of host memory on this node ({parts}; "
        f"{size(memory.available_bytes)} available)"
    )
    return f"{text} and {size(memory.device_bytes)} per device" if memory.device_bytes else text


def _needs(config: RunConfig, state_bytes: int) -> Needs:
    keep = (
        config.keep
        + (config.keep_hours or 0)
        + (config.keep_best.num if config.keep_best is not None else 0)
    )
    return Needs(state_bytes=state_bytes, keep=keep)


def _judge_room(context: RunContext, state_bytes: int) -> Finding | None:
    """Compare the disk space that this node's checkpoints need with what is free.

    A bucket has no limit.
    """
    if context.room is None:
        return None
    return judge_disk(
        _needs(context.config, state_bytes), context.room.free_bytes, context.room.stored_bytes
    )


def describe_backups(config: RunConfig, slot_bytes: int) -> str:
    """Describe the backups' destination, interval and maximum size."""
    often = "every checkpoint, unless copying falls behind"
    if config.copy_every is not None:
        often = str(config.copy_every).replace("checkpoint", "copy")
    each, total = size(slot_bytes), size(slot_bytes * (config.copy_keep + 1))
    return (
        f"copies in {config.copies_to}: {often}; at most {each} per checkpoint, "
        f"{config.copy_keep} kept besides milestones: up to {total}"
    )
