"""Keep released import paths working after their modules have moved."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "archive": "checkpoint",
    "archive.branching": "checkpoint.branch",
    "archive.compacting": "checkpoint.compact",
    "archive.comparing": "checkpoint.diff",
    "archive.exporting": "checkpoint.export",
    "archive.pruning": "checkpoint.prune",
    "archive.quantising": "checkpoint.quantise",
    "archive.removing": "checkpoint.remove",
    "archives": "checkpoint.archive",
    "capture": "state",
    "checkpoints": "checkpoint.store",
    "cluster.attached.numbering": "same_training.numbering",
    "cluster.attached.runs": "same_training.runs",
    "cluster.devices": "core.restarts.devices",
    "cluster.surrender": "cluster.giving_up",
    "codec": "core.codec",
    "config": "training.config",
    "core.alignment": "core.tensors.alignment",
    "core.amounts": "core.readable.amounts",
    "core.attachment": "core.launch.attachment",
    "core.bad_steps": "core.restarts.bad_steps",
    "core.board": "core.restarts.board",
    "core.boxes": "core.tensors.boxes",
    "core.build": "core.interpreter.build",
    "core.cgroups": "core.host.cgroups",
    "core.corruption": "core.journal.corruption",
    "core.dates": "core.readable.dates",
    "core.devices": "core.restarts.devices",
    "core.events": "core.journal.events",
    "core.failures": "core.restarts.failures",
    "core.faults": "core.launch.faults",
    "core.first_process": "core.host.first_process",
    "core.floors": "core.interpreter.floors",
    "core.frames": "core.interpreter.frames",
    "core.garbage": "core.interpreter.garbage",
    "core.hosts": "core.host.hosts",
    "core.inexact": "core.journal.inexact",
    "core.installed": "core.interpreter.installed",
    "core.interpreter.patches": "patching.patch",
    "core.interfaces": "core.host.interfaces",
    "core.intervals": "core.options.intervals",
    "core.isolation": "core.restarts.isolation",
    "core.keyboard": "core.host.keyboard",
    "core.lag": "core.protocol.lag",
    "core.leaving": "core.launch.leaving",
    "core.many_keys": "core.protocol.many_keys",
    "core.messages": "core.protocol.messages",
    "core.meter": "core.interpreter.meter",
    "core.mounts": "core.host.mounts",
    "core.nccl": "core.host.nccl",
    "core.once": "core.journal.once",
    "core.optional_part": "core.interpreter.optional_part",
    "core.os": "core.host.os",
    "core.ownership": "core.tensors.ownership",
    "core.pace": "core.protocol.pace",
    "core.patches": "patching.patch",
    "core.pickles": "core.interpreter.pickles",
    "core.platforms": "core.scheduler.platforms",
    "core.policy_options": "core.options.policy_options",
    "core.preload": "core.launch.preload",
    "core.progress": "core.readable.progress",
    "core.rank_ranges": "core.protocol.rank_ranges",
    "core.records": "core.journal.records",
    "core.replay": "core.launch.replay",
    "core.rescue_messages": "core.protocol.rescue_messages",
    "core.rescues": "core.journal.rescues",
    "core.restart_policy": "core.restarts.restart_policy",
    "core.rounding": "core.tensors.rounding",
    "core.runtime": "core.host.runtime",
    "core.scheduler_job": "core.scheduler.scheduler_job",
    "core.settings": "core.options.settings",
    "core.silence": "core.restarts.silence",
    "core.slurm_stop": "core.scheduler.slurm_stop",
    "core.spikes": "core.journal.spikes",
    "core.step_point": "core.journal.step_point",
    "core.text": "core.readable.text",
    "core.timestamps": "core.launch.timestamps",
    "core.traffic": "core.host.traffic",
    "core.trial": "core.launch.trial",
    "core.unprotected": "core.protocol.unprotected",
    "core.usage": "core.host.usage",
    "core.values": "core.options.values",
    "core.vector_clock": "core.protocol.vector_clock",
    "core.wear": "core.readable.wear",
    "data.packing": "state.packing",
    "demo": "cli.demo",
    "doctor": "health.doctor",
    "importing": "checkpoint.importing",
    "importing.storing": "checkpoint.importing.convert",
    "integrations.dcp_items": "integrations.dcp.items",
    "integrations.dcp_load": "integrations.dcp.load",
    "integrations.dcp_location": "integrations.dcp.location",
    "integrations.dcp_memory": "integrations.dcp.memory",
    "integrations.dcp_metadata": "integrations.dcp.metadata",
    "integrations.dcp_optimizers": "integrations.dcp.optimizers",
    "integrations.dcp_peers": "integrations.dcp.peers",
    "integrations.dcp_select": "integrations.dcp.select",
    "integrations.dcp_session": "integrations.dcp.session",
    "integrations.dcp_snapshot": "integrations.dcp.snapshot",
    "integrations.deepspeed_reshard": "integrations.deepspeed.reshard",
    "integrations.huggingface_legacy": "integrations.huggingface.legacy",
    "integrations.huggingface_loop": "integrations.huggingface.loop",
    "integrations.huggingface_state": "integrations.huggingface.state",
    "integrations.huggingface_step_end": "integrations.huggingface.step_end",
    "integrations.lightning_callbacks": "integrations.lightning.callbacks",
    "integrations.lightning_skip": "integrations.lightning.skip",
    "integrations.lightning_state": "integrations.lightning.state",
    "integrations.lightning_step_end": "integrations.lightning.step_end",
    "integrations.loops.advice": "integrations.loops.flag_advice",
    "integrations.loops.dropped": "integrations.loops.iterator_stubs",
    "integrations.loops.evidence": "integrations.loops.setup_check",
    "integrations.loops.generators": "integrations.loops.generator_loops",
    "integrations.loops.indirect": "integrations.loops.indirect_loops",
    "integrations.loops.known": "integrations.loops.graph",
    "integrations.loops.makers": "integrations.loops.iterator_factory",
    "integrations.loops.parted": "integrations.loops.rank_drift",
    "integrations.loops.parts": "integrations.loops.trained_objects",
    "integrations.loops.rereading": "integrations.loops.reread_warning",
    "integrations.loops.unbound": "integrations.loops.unrestorable_variables",
    "integrations.loops.way_out": "worker.plain_command",
    "integrations.megatron_loop": "integrations.megatron.loop",
    "integrations.megatron_state": "integrations.megatron.state",
    "integrations.torchtitan_loop": "integrations.torchtitan.loop",
    "integrations.weight_sync": "integrations.fast_start.weight_sync",
    "integrations.zero3_pretrained": "integrations.fast_start.zero3_pretrained",
    "integrations.zero3_unread": "integrations.fast_start.zero3_unread",
    "materializing": "training.run_loop.materialize",
    "order": "core.order",
    "planner.board": "store.logs.board",
    "reporting.board": "store.logs.board",
    "planner.budget": "reporting.budget",
    "planner.calibration": "reporting.calibration",
    "planner.clocks": "reporting.clocks",
    "planner.commands": "reporting.commands",
    "planner.concerns": "reporting.concerns",
    "planner.launches": "reporting.launches",
    "planner.ledger": "reporting.ledger",
    "planner.restarts": "reporting.restarts",
    "planner.run_folders": "reporting.run_folders",
    "planner.status": "reporting.status",
    "planner.summaries": "reporting.summaries",
    "planner.timeline": "reporting.timeline",
    "proof": "checkpoint.certificate",
    "session": "training.run_loop.run",
    "step": "training.run_loop.step",
    "step.anomalies": "training.anomalies",
    "store.copies.copier": "store.copies.copy_writer",
    "trainer": "training",
    "trainer.updating": "training.run_loop.manual_update",
    "training.anomaly_guard": "training.run_loop.anomaly_guard",
    "training.batch_digest": "training.own_loops.batch_digest",
    "training.carried": "training.own_loops.carried",
    "training.controls": "training.own_loops.controls",
    "training.ddp_buckets": "training.own_loops.ddp_buckets",
    "training.deepspeed_engines": "training.own_loops.deepspeed_engines",
    "training.follow": "integrations.follow",
    "training.held": "training.own_loops.held",
    "training.identity": "training.own_loops.identity",
    "training.integrity.twice": "training.integrity.recomputation",
    "training.joins": "training.own_loops.joins",
    "training.manual_update": "training.run_loop.manual_update",
    "training.materialize": "training.run_loop.materialize",
    "training.own_anomalies": "training.own_loops.own_anomalies",
    "training.own_data": "training.own_loops.own_data",
    "training.own_faults": "training.internal_faults",
    "training.own_loop": "training.own_loops.own_loop",
    "training.own_loops.follow": "integrations.follow",
    "training.own_loops.held.first_entries": "training.own_loops.held.initial_entries",
    "training.own_loops.held.libraries": "state.discovery.origins",
    "training.own_loops.held.walk": "training.own_loops.held.roots",
    "training.policies": "training.run_loop.policies",
    "training.recovery.agent_client": "agent.client",
    "training.recovery.attempts": "training.launches.attempts",
    "training.recovery.going_back": "training.launches.going_back",
    "training.recovery.heap": "training.session.heap",
    "training.recovery.launch_rule": "same_training.rule",
    "training.recovery.launch_settings": "same_training.settings",
    "training.recovery.moved_folder": "training.launches.moved_folder",
    "training.recovery.once": "training.once",
    "training.recovery.recorded_launch": "training.launches.recorded_launch",
    "training.recovery.relaunch": "training.launches.relaunch",
    "training.recovery.replication": "training.session.replication",
    "training.recovery.watchdog_client": "training.watchdog_client",
    "training.replica_buffers": "training.own_loops.replica_buffers",
    "training.run": "training.run_loop.run",
    "training.step": "training.run_loop.step",
    "training.step.anomalies": "training.anomalies",
    "training.step_report": "training.own_loops.step_report",
    "training.stepper": "training.run_loop.stepper",
    "training.updates": "training.own_loops.updates",
    "worker.attach.without_trainer": "integrations.without_trainer",
}
"""Released name to current name, both relative to `unbroken`.

The entry of a package also covers its modules.
"""


def current_name(name: str) -> str | None:
    """Return the current name of a released module, or None if it has not moved."""
    root, _, path = name.partition(".")
    if root != "unbroken":
        return None
    package = path
    while package and package not in MOVED:  # the longest entry wins
        package = package.rpartition(".")[0]
    if not package:
        return None
    return f"unbroken.{MOVED[package]}{path.removeprefix(package)}"


class AliasImporter:
    """Import an old name as the same module object as its current name, so that classes stay
    identical.
    """

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        is_ours = path is not None and name.startswith("unbroken.")
        current = current_name(name) if is_ours else None
        if current is None or importlib.util.find_spec(current) is None:
            return None
        # importlib.abc.Loader is slow to import.
        return ModuleSpec(name, self, origin=current)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(str(current_name(module.__name__)))


def install() -> None:
    """Register the importer.

    It must come first, or the modules of an aliased package would be loaded a second time.
    """
    sys.meta_path.insert(0, AliasImporter())
