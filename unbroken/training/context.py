"""Open a run: connect, restore, and check the options against those that the run was created with."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import torch
from torch import nn

from unbroken.cluster.control import LauncherLink, launcher_link
from unbroken.cluster.exitcode import use_exit_codes
from unbroken.cluster.parking import parking
from unbroken.core.errors import LayoutMismatch, NoCheckpoint, Refused, SaveFailed, StepLost, UnbrokenError, describe
from unbroken.core.limits import STAY_S
from unbroken.core.messages import Failed, Plan, Rules, Status, StatusReply
from unbroken.core.once import check_key
from unbroken.core.order.ledger import SKIPS, check_same
from unbroken.core.order.scaling import BatchScaling
from unbroken.core.ports import Clock, Tier, set_environment
from unbroken.core.records import MAIN_LINEAGE
from unbroken.data.loader import OrderedSource, Source
from unbroken.health.doctor.capacity import Capacity, look_around
from unbroken.state import environment as facts
from unbroken.state import sharded
from unbroken.state.finite import first_poison
from unbroken.state.training_state import TrainingState
from unbroken.state.tree import Item
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import is_object, require_apart, tier_at
from unbroken.training.batch_scaling import scaling_options
from unbroken.training.config import RunConfig
from unbroken.training.differences.comparison import Differences
from unbroken.training.recovery.agent_client import AgentClient
from unbroken.training.recovery.attempts import attempt, tell_launcher
from unbroken.training.recovery.collective import together
from unbroken.training.recovery.moved_folder import agree_on_folder
from unbroken.training.recovery.once import Once
from unbroken.training.recovery.replays import require_place
from unbroken.training.recovery.resident import Resident
from unbroken.training.recovery.watchdog_client import WatchdogClient
from unbroken.training.session.restore import Counters, Restorer, fact_items
from unbroken.training.session.standby import follow_until_promoted
from unbroken.training.session.start_from import take_over
from unbroken.training.step.clipping import INTEGER_NORM, TORCH_NORM
from unbroken.training.step.exchange import Exchange, is_world_untouched, join_world, leave_world
from unbroken.training.step.ring import require_equal_shares, require_fixed_buckets
from unbroken.training.step.roles import Roles, roles_of
from unbroken.training.step.rounds import launch_round
from unbroken.training.step.sharded import max_shards, require_known_sharding

REMOVED = "the run folder has been removed or replaced: training continues unsaved, and the folder is not recreated"

_openings: Counter[int] = Counter()


@dataclass
class RunContext:
    """One start of a run. After `open`, the live objects hold the state of `plan.step` and the log has the new generation."""

    directory: str
    config: RunConfig
    stack: TrainingState
    source: Source
    device: torch.device
    clock: Clock
    moments: dict[str, float] = field(default_factory=dict)
    link: AgentClient = field(init=False)
    exchange: Exchange = field(init=False)
    start: Restorer = field(init=False)
    watchdog: WatchdogClient = field(init=False)
    differences: Differences = field(init=False)
    num_units: int = 0
    clip_version: int = TORCH_NORM
    lr_factor: float = 1.0
    run_id: str = ""
    done: Once = field(default_factory=Once)
    room: Capacity | None = None
    has_logged_settings: bool = False
    _stored_interleave: int = 0
    _has_saved: bool = False
    _owns_world: bool = False
    _sheet: dict[str, Any] = field(default_factory=dict)
    _flattened: tuple[object, list[Item]] | None = None

    def __post_init__(self) -> None:
        if self.config.trial is not None:
            self.directory = self.config.trial.directory
        self.exchange = Exchange(self.device, self.config.collective_timeout)
        self.watchdog = WatchdogClient(self.config.hang_timeout, self.clock)
        self.differences = Differences(self.stack)

    @cached_property
    def launcher(self) -> LauncherLink:
        """The connection to the launcher. A hot standby makes it only once it is a worker."""
        return launcher_link()

    def close(self) -> None:
        """Close any connections to the agent and the other ranks."""
        self.watchdog.stop()
        if hasattr(self, "link"):
            self.link.close()
        self.exchange.abandon()

    def leave(self, error: BaseException) -> None:
        """Report that this rank is exiting with an error, and fail the collectives in which peers wait for it."""
        self.link.leave(error)
        self.exchange.abandon()

    def open(self, resident: Resident | None = None) -> tuple[Plan, Counters]:
        """Connect and restore, into `resident` if given. Returns the plan that succeeded and the restored counters.

        A hot standby waits here until it is needed.
        """
        if (parked := parking()) is not None:
            resident = follow_until_promoted(parked, self.directory, self.config.lineage, self.stack, device=self.device, clock=self.clock)
            self.moments["process"] = self.clock.monotonic()
        self._owns_world = join_world(self.device, self.config.collective_timeout) or self._owns_world
        use_exit_codes()
        self.exchange = Exchange(self.device, self.config.collective_timeout)
        # several runs in one process (a notebook) must not meet each other's addresses in the store
        number, _openings[attempt()] = _openings[attempt()], _openings[attempt()] + 1
        self.exchange.connect(f"start/{launch_round()}/{number}")
        self.directory = agree_on_folder(self.directory, self.exchange)
        require_apart(self.config.copies_to, self.directory)
        is_followed = getattr(self.source, "is_followed", False)  # an external loop reduces the gradients
        together(self.exchange, lambda: require_sound_parts(self.stack, self.exchange, self.config, is_followed))  # before anything is made
        self.start = Restorer(
            directory=self.directory,
            tier=tier_at(self.directory),
            exchange=self.exchange,
            stack=self.stack,
            clock=self.clock,
            resume=self.config.resume,
            options=self._birth_facts(),
            once=self.done,
            lineage=self.config.lineage,
            rules=rules_of(self.config),
            can_stay=self.can_stay,
            compares_replicas=self.exchange.world_size > 1 and self.config.verify is not None,
            resident=resident,
        )
        if self.config.lineage != MAIN_LINEAGE:
            require = lambda: require_place(self.start.tier, self.directory, self.config.lineage, self.config.replay)  # noqa: E731
            together(self.exchange, require if self.exchange.rank == 0 else lambda: None)
        self.link = self.start.connect()
        self.moments["rendezvous"] = self.clock.monotonic()
        plan = self._load(self.start.plan(self.link))
        self.start.from_copy = False  # from here on this run itself is the newest
        tell_launcher(self.directory, self.config.lineage, self.start.nodes.first_rank)
        self.run_id, self._has_saved = plan.run_id, plan.source != "fresh"
        return plan, self.start.counters

    def report_ready(self) -> None:
        """Tell the launcher whether this process can be kept. If it is, the loss of a peer interrupts its collectives."""
        exchange = self.exchange
        self.launcher.on_notice = lambda notice: exchange.interrupt()
        self.launcher.report("stays" if self.can_stay() else "leaves")

    def can_stay(self) -> bool:
        """Return True if this process can keep running while another rank is replaced.

        It cannot if the script opens several runs or has run its own collectives, which the new process would repeat alone and hang in.
        """
        can_meet = self.config.reduce == "ordered" and self._owns_world and is_world_untouched()
        return self.launcher.is_connected and set(_openings.values()) == {1} and can_meet

    def open_again(self) -> tuple[Plan, Counters]:
        """Wait for the replacements that the launcher has announced, and reopen the run with them.

        Raises StepLost if no snapshot exists, because a process that has trained cannot recreate the initial state.
        """
        self.launcher.report("joining")
        failures = [failure for failure in self.link.failures if not failure.poisoned]
        self.close()
        leave_world(self.device)
        while (notice := self.launcher.wait(STAY_S, started=True)) is None:  # the launcher ends this process if no node arrives
            pass
        self.moments["process"] = self.clock.monotonic()
        for name, value in notice.env.items():
            set_environment(name, value)
        plan, counters = self.open(Resident.of(self.stack, self.start.counters.step, self.start.generation))
        if plan.source == "fresh":
            raise StepLost("no snapshot of the run is left to go back to")
        self.stack.notes.clear()
        self.link.failures += failures
        return plan, counters

    def go_back(self, at_most: int) -> tuple[Plan, Counters]:
        """Roll back to step `at_most` or earlier, keeping the process and its groups. Call on all ranks.

        Raises NoCheckpoint if no such checkpoint remains, and SaveFailed if the run folder was removed or replaced.
        """
        self.moments["process"] = self.clock.monotonic()
        failures = [failure for failure in self.link.failures if not failure.poisoned]
        self.link.close()
        together(self.exchange, self._require_own_run if self.exchange.rank == 0 else lambda: None)
        self.link = self.start.connect()
        self.link.failures += failures
        self.start.resume, self.start.notes = "must", ()
        self.moments["rendezvous"] = self.clock.monotonic()
        plan = self._load(self.start.plan(self.link, at_most))
        self.stack.notes.clear()  # of options that the script has set since: they are put back
        self.link.poll()
        self.link.forget_poison()  # of the generation that was left
        return plan, self.start.counters

    def _load(self, asked: Plan) -> Plan:
        plan = self.start.load(self.link, asked, self._adopt)
        if self.config.start_from is not None:
            plan = take_over(self.start, plan, self.config.start_from, is_first=not self.run_id)
        self._scale_batch(plan)
        self._sheet, self._flattened = self._fact_sheet(plan), None
        if plan.source != "fresh":
            self._compare(plan)
        elif self.config.anomalies.nan != "ignore":
            together(self.exchange, self._require_finite)  # of a sharded state each rank sees its own part
        if not self.run_id:
            self.room = self._look_around()
            self.start.notes += facts.nondeterminism(self.device, self.stack.parts.models.values())
        pieces = together(self.exchange, lambda: [*self.pieces(self.start.counters), *self.facts()])
        self._find_differences(pieces)
        self.start.open(self.link, plan, self.differences.as_stored(pieces) if plan.source == "fresh" else pieces)
        self.watchdog.start(self.link)
        self.moments["rollback"] = self.clock.monotonic()
        return plan

    def _find_differences(self, pieces: list[Item]) -> None:
        """Find the state that each rank must save for itself."""
        if self.exchange.world_size > 1:
            self.differences.begin(self.exchange, self._ddp_wrappers(), self.start.distrust)
            self.differences.compare_live(pieces)

    def _ddp_wrappers(self) -> tuple[Any, ...] | None:
        """Return the wrappers that reduce gradients, or None if this driver reduces all of them."""
        return None

    def _scale_batch(self, plan: Plan) -> None:
        """Follow the run's `batch_scaling` rule, if it has one. The data continues at the first unused sample."""
        scaling, counters = BatchScaling.of(plan.options), self.start.counters
        if scaling is not None and isinstance(self.source, OrderedSource):
            if self.num_units != (counters.resizes[-1][1] if counters.resizes else scaling.units):
                counters.resizes.append([counters.step, self.num_units])
            self.source.resize(counters.resizes, scaling.unit_size)
            self.lr_factor = scaling.lr_factor(self.exchange.world_size)
            self.start.notes += (scaling.describe(self.exchange.world_size),) if self.lr_factor != 1 else ()

    def _compare(self, plan: Plan) -> None:
        """Record how this start differs from the checkpoint. Settings that an older version did not store are not differences."""
        stored = self.start.stored
        known = [item for item in self.facts() if item.piece.pointer in stored or not item.piece.pointer.startswith("/environment/")]
        self.start.compare(stored, known)

    def _require_finite(self) -> None:
        """Raise ValueError if the initial state has non-finite values, which would later be treated as an anomaly."""
        found = first_poison(self.pieces(self.start.counters))
        if found:
            raise ValueError(
                f"{found} before the first step: fix its initialization or, if this is intended, make it a buffer (infinities) or give "
                'anomalies=unbroken.Anomalies(nan="ignore")'
            )

    def reattach(self) -> Plan:
        """Start and join a new agent, keeping the live state. Call on all ranks at the same boundary.

        Raises SaveFailed if the run folder was removed or replaced; it is not recreated. Failures are also reported when the run closes.
        """
        self.link.close()
        self._has_saved = self._has_saved or self.link.committed is not None
        try:
            together(self.exchange, self._require_own_run if self.exchange.rank == 0 else lambda: None)
            failures, self.link = self.link.failures, self.start.connect()
            self.link.failures += failures
            self.start.resume = "auto"
            plan = self.start.plan(self.link, from_followers=False)  # the base must be a checkpoint, whose root is known
            if plan.run_id != self.run_id or (plan.source == "fresh" and self._has_saved):
                raise SaveFailed(REMOVED)
            plan = self.start.continue_from(self.link, plan)
            self.watchdog.start(self.link)
            return plan
        except (UnbrokenError, OSError) as error:
            self.link.close()
            self.link.failures.append(Failed(step=self.start.counters.step, generation=0, text=describe(error)))
            raise

    def _require_own_run(self) -> None:
        require_own_run(self.start.tier, self.run_id)

    def pieces(self, counters: Counters) -> list[Item]:
        """Return the current value of every piece that a resume restores."""
        where = {"step": counters.step, "consumed_samples": counters.samples, "seed": self.stack.streams.seed}
        return [*self.stack.collect(where, counters.as_dict(), self.source.state()), *self.done.pieces()]

    def once(self, key: str) -> bool:
        """Return True on rank 0 if the run has not used this key before."""
        check_key(key)
        return self.exchange.rank == 0 and self.done.first(key) and self.config.replay is None  # replays repeat no side effects

    def facts(self) -> list[Item]:
        """Return the metadata pieces, refreshed because settings can change mid-run. Costs 20 us, plus 5 us per module."""
        kernels, structure, naming = current = facts.kernel_settings(self.device), self.stack.structure(), self.stack.naming()
        if self._flattened is None or self._flattened[0] != current:
            self._sheet["/environment"][0]["kernels"] = kernels
            self._sheet["/model/structure"] = (structure, *self._sheet["/model/structure"][1:])
            self._sheet["/naming"] = (naming, *self._sheet["/naming"][1:])
            self._flattened = current, fact_items(self._sheet)
        return self.stack.as_stored(list(self._flattened[1]))

    def phase(self) -> str:
        """What the agent does: "idle" or "draining"."""
        return self.link.ask(Status(), StatusReply)[0].phase

    def changed_parameters(self) -> list[str]:
        """Return the names of the parameters that changed since the generation opened. Reads all parameters."""
        items = [i for i in self.pieces(self.start.counters) if i.piece.kind in ("parameter", "frozen")]
        return [p.removeprefix("/model/parameters/") for p in sorted(self.start.changed(items))]

    def latest_moments(self) -> dict[str, float]:
        """Return when each start-up phase ended on the slowest rank. Call on all ranks."""
        offset_s = 0.0
        if self.exchange.world_size > 1 and self.start.nodes.followers:
            # each host has its own monotonic clock: convert to rank 0's, as read right after a barrier
            self.exchange.share(None, None)
            now_s = self.clock.monotonic()
            offset_s = self.exchange.share(now_s, float)[0] - now_s
        told = self.exchange.share({name: at_s + offset_s for name, at_s in self.moments.items()}, dict[str, float])
        return {name: max(moments[name] for moments in told) for name in self.moments}

    def _look_around(self) -> Capacity | None:
        """Measure the free disk space on rank 0. A bucket has no limit."""
        return None if self.exchange.rank or is_object(self.directory) else look_around(self.directory, 0)

    def _roles(self) -> Roles:
        return roles_of(self.stack, self.exchange)

    def _parallelism(self) -> dict[str, str]:
        """Return the aspects of the parallel layout that affect the bits. A restart compares them."""
        return self.stack.split(self._roles().degree)

    def _birth_facts(self) -> dict[str, Any]:
        """Return the options to store if the run is new. An existing run keeps its stored ones."""
        units = self.config.units or self.source.default_units(self._roles().world_size)
        return {
            **scaling_options(self.config.batch_scaling, self.source, units, self.exchange.world_size),
            **self._step_options(),
            "units": units,
            "seed": self.stack.streams.seed,
            "threads": self.config.threads or (1 if self.device.type == "cpu" else torch.get_num_threads()),
            "reduce": self.config.reduce,
            "keep": self.config.keep,
            "data": self.source.facts(),
            "grade": self.source.grade,
        }

    def _step_options(self) -> dict[str, int]:
        """Return the choices that depend on sharding and affect the bits, so that a resume on any mesh repeats them."""
        is_sharded = self.stack.is_sharded and not getattr(self.source, "is_followed", False)
        options = {"interleave": max_shards(self.stack)} if is_sharded and self.source.grade != "exact" else {}
        if self.config.grad_norm == "sharded" or (self.config.grad_norm is None and is_sharded):
            options["clip"] = INTEGER_NORM
        elif len({p.dtype for p in self.stack.parameters().values()}) > 1:
            options["clip"] = TORCH_NORM
        return options

    def interleave(self, data_ranks: int) -> int:
        """Return how many ranks deal units round-robin (see `blocks`). Where a unit's data depends on its rank, the run keeps its deal."""
        if self.source.grade == "exact" or (self.source.grade == "order-only" and self._stored_interleave):
            return max_shards(self.stack)
        return math.gcd(self._stored_interleave or 1, data_ranks)

    def _adopt(self, plan: Plan) -> None:
        """Adopt the options that the run was created with, and reject arguments that contradict them."""
        born, config = plan.options, self.config
        if "units" not in born:
            raise Refused(f"{self.directory} holds checkpoints of a Store, not a run: use another folder")
        mine = {"seed": config.seed, "units": config.units, "threads": config.threads, "reduce": config.reduce}
        wrong = [f"{k}: created with {born.get(k)!r}, now {v!r}" for k, v in mine.items() if v is not None and born.get(k) != v]
        self.clip_version, self._stored_interleave = born.get("clip", 1), born.get("interleave", 0)
        grad_norm = "sharded" if self.clip_version == INTEGER_NORM else "torch"
        if config.grad_norm not in (None, grad_norm):
            wrong.append(f"grad_norm: created with {grad_norm!r}, now {config.grad_norm!r}")
        scaling = BatchScaling.of(born)
        if (rule := scaling.rule if scaling else "keep") != config.batch_scaling:
            wrong.append(f"batch_scaling: created with {rule!r}, now {config.batch_scaling!r}")
        if config.reduce == "ring" and plan.stored_world_size not in (0, self.exchange.world_size):
            wrong.append(f"world size: {plan.stored_world_size} at the checkpoint, now {self.exchange.world_size} (reduce='ring' keeps it)")
        try:
            if isinstance(self.source, OrderedSource):
                self.source.extend(born.get("data"))
            check_same(born.get("data", {}), self.source.facts())
        except LayoutMismatch as error:
            if not wrong:
                raise
            wrong.append(str(error))
        if wrong:
            text = (
                "these settings differ from the ones that the run was created with:\n  "
                + "\n  ".join(wrong)
                + "\nPass the original values, or use a new folder"
            )
            raise LayoutMismatch(text, mismatched=tuple(wrong))
        self.num_units = scaling.units_at(self.exchange.world_size) if scaling else born["units"]
        if config.reduce == "ring":
            require_equal_shares(self.num_units, self.exchange.world_size)
        self.stack.streams.seed = born["seed"]
        torch.set_num_threads(born["threads"])

    def _fact_sheet(self, plan: Plan) -> dict[str, Any]:
        environment_facts = {
            "versions": facts.versions(self.device),
            "kernels": facts.kernel_settings(self.device),
            "variables": facts.variables(),
        }
        topology = facts.topology(self.exchange.rank, self.exchange.world_size, plan.generation)
        return {
            "/model/structure": (self.stack.structure(), "compared", "logical", "framework"),
            **({"/model/parallel": (split, "compared", "logical", "framework")} if (split := self._parallelism()) else {}),
            "/environment": (environment_facts, "compared", "rank", "hardware"),
            "/options": (plan.options, "recorded", "logical", "scheduling"),
            **({SKIPS: (self.source.recorded(), "recorded", "logical", "scheduling")} if self.source.recorded() else {}),
            "/hardware": (facts.hardware(self.device), "recorded", "rank", "hardware"),
            "/topology": (topology, "recorded", "rank", "scheduling"),
            "/layout": (self.stack.layout(), "recorded", "logical", "scheduling"),
            "/naming": (self.stack.naming(), "recorded", "logical", "framework"),
            "/anomalies": (self.config.anomalies.as_facts(), "compared", "logical", "scheduling"),
        }


def require_own_run(tier: Tier, run_id: str) -> None:
    """Raise SaveFailed if the folder no longer holds this run. Call before starting an agent, which would create a new run there."""
    try:
        is_own = Repository.open(tier).facts.run_id == run_id
    except NoCheckpoint:
        is_own = False
    if not is_own:
        raise SaveFailed(REMOVED)


def require_sound_parts(stack: TrainingState, exchange: Exchange, config: RunConfig, is_followed: bool) -> None:
    """Raise TypeError for state that cannot be stored, and Refused or ValueError for gradients that cannot be reduced."""
    if stack.is_staged and not is_followed:
        raise Refused("unbroken.Run supports neither FSDP1 nor ZeroRedundancyOptimizer: shard with fully_shard(), or use unbroken.follow")
    if stack.is_sharded and not is_followed:
        _require_sharding(stack, exchange, config)
    elif config.reduce == "ring" and not is_followed:
        require_fixed_buckets(stack.parts.models, exchange.world_size)
    stack.collect({}, {}, {})


def _require_sharding(stack: TrainingState, exchange: Exchange, config: RunConfig) -> None:
    if config.reduce == "ring":
        raise Refused('reduce="ring" with a sharded model is not supported: leave it out, the default has FSDP2 reduce in a fixed order')
    require_known_sharding(stack)
    roles_of(stack, exchange)


def rules_of(config: RunConfig) -> Rules:
    """Return the storage settings to send to the agent."""
    full, every = config.full_every, config.copy_every
    return Rules(
        allow_nonfinite=config.anomalies.nan == "ignore",
        keep=config.rules,
        full_steps=None if full is None else full.steps,
        full_s=None if full is None else full.seconds,
        peer_bytes_per_s=config.peer_mb_per_s * 1e6,
        persists_all=config.snapshot_every is None,
        scrub_s=config.scrub_every,
        copy_to=config.copies_to or "",
        copy_steps=None if every is None else every.steps,
        copy_s=None if every is None else every.seconds,
        copy_keep=config.copy_keep,
        allow_lossy=config.allow_lossy,
    )


def device_of(models: Mapping[str, nn.Module]) -> torch.device:
    """Return the device that computes: that of the parameters, unless FSDP offloads them.

    Raises TypeError if a model is not a module, and ValueError if there are no parameters.
    """
    for model in models.values():
        if not isinstance(model, nn.Module):
            raise TypeError(f"model= got {model!r:.100}: pass a torch.nn.Module (compiling a compiled model gives a plain function)")
    for model in models.values():
        for parameter in model.parameters():
            return sharded.compute_device(models) or parameter.device
    raise ValueError("model has no parameters: pass the module whose parameters the optimizer holds")


def refuse_sync_batch_norm(models: Mapping[str, nn.Module]) -> None:
    """Raise Refused for SyncBatchNorm, whose results depend on the world size."""
    for model in models.values():
        for name, module in model.named_modules():
            if isinstance(module, nn.SyncBatchNorm):
                raise Refused(
                    f"{name or 'the model'} is SyncBatchNorm, whose result depends on which ranks compute a step; "
                    "use BatchNorm, whose buffers Run averages over units, or GroupNorm"
                )


def refuse_metric_schedulers(schedulers: Mapping[str, Any]) -> None:
    """Raise TypeError for a scheduler that needs a metric, because only the user's loop can step it."""
    for scheduler in schedulers.values():
        if isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
            raise TypeError(
                "ReduceLROnPlateau needs a metric at each step, which only your loop knows: pass it as extras={'plateau': scheduler}, "
                "or pass scheduler_interval='manual', and call its step(metric) yourself after run.step(); its state is saved with the run"
            )
