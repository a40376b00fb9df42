"""The driver for a loop that belongs to the script or a framework. `unbroken.follow` and the trainer integrations build on it.

    own_loop = OwnLoop("runs/gpt", parts=Parts(...), data=OwnLoopData({...}, per_step=8), lose_at_most="30s")
    own_loop.enter()                                 # the state is restored; resume at own_loop.completed
    for each step:
        own_loop.begin()                             # before fetching the data
        own_loop.unit(digest, samples, loss)         # once per micro-batch of this rank
        own_loop.step()                              # after the optimizer step, on all ranks
        own_loop.boundary()                          # the step is finished; a snapshot may be taken
    own_loop.close()

The loop reduces its own gradients and uses the global RNGs, so a failed step cannot be undone in place. The process exits and resumes from
the newest snapshot. The result is bit-identical only at the same world size.
"""

from __future__ import annotations

import dataclasses
import os
import warnings
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, ClassVar, NoReturn, Unpack

import numpy as np
import torch
from blake3 import blake3
from msgspec import msgpack, structs
from torch.nn.parallel import DistributedDataParallel

from unbroken.agent.heartbeat import Phase
from unbroken.checkpoint.importing.spec import StartFrom
from unbroken.cluster.exitcode import use_exit_codes
from unbroken.cluster.interrupt import Interrupt
from unbroken.core.codec.losses import loss_bits
from unbroken.core.errors import GaveUp, Refused, SaveWarning, StepLost
from unbroken.core.messages import Plan
from unbroken.core.ports import SystemClock, failpoint, position
from unbroken.core.records import Piece
from unbroken.data.source import Grade, Unit
from unbroken.data.split import SplitChange, split_of, with_split
from unbroken.state import sharded
from unbroken.state.finite import first_poison
from unbroken.state.flatten import flatten, view
from unbroken.state.rebuild import rebuild
from unbroken.state.rewind import Rewind
from unbroken.state.rng import Streams
from unbroken.state.tensors import host_bytes
from unbroken.state.training_state import Parts, TrainingState, keyed_parts
from unbroken.store.tiers.choose import absolute
from unbroken.training.config import Options, RunConfig, configure
from unbroken.training.ddp_buckets import BucketOrder, can_replay, ddp_wrappers
from unbroken.training.recovery.journal_client import JournalClient
from unbroken.training.replica_buffers import BroadcastBuffers, OwnBuffers
from unbroken.training.session import DriverHooks, Session
from unbroken.training.startup import Startup, device_of
from unbroken.training.step.exchange import Exchange, ExchangeFailed
from unbroken.training.step.facts import Flags, bits
from unbroken.training.step.roles import Roles
from unbroken.training.step.update import Applied
from unbroken.training.step_report import MAX_GATHERED_RANKS, StepReport, StepTotal, add_reports, gather_reports

_NOT_OURS = ("total_steps", "reduce", "units")
"""Options that only `Run` supports."""


@dataclass
class OwnLoopData:
    """Describes the data of an external loop.

    Attributes:
        given: JSON-serializable metadata, fixed when the run is created and compared at each start.
        per_step: Micro-batches per step over all ranks.
        rank_state: Returns what this rank needs to restore its data position. Called at boundaries.
        inexact: Why the data cannot be reproduced exactly, or "".
        resplit: Converts a saved `rank_state` in place to another batch split. Returns the value for `SplitChange.converted`.
        mismatch: Returns why a restart has not reproduced this rank's data, or "". Called after its first step.
    """

    given: Mapping[str, Any]
    per_step: int
    rank_state: Callable[[], dict[str, Any]] = dict
    inexact: str = ""
    resplit: Callable[[dict[str, Any], SplitChange], int | None] | None = None
    mismatch: Callable[[], str] = str
    is_resplit: bool = False
    """Whether the batch split has changed since the run was created. Snapshots then record the current one."""
    buckets: Mapping[str, BucketOrder] = dataclasses.field(default_factory=dict)
    """The bucket layouts of DDP wrappers, which are saved with the rank's state."""
    is_followed: ClassVar[bool] = True

    @property
    def grade(self) -> Grade:
        """The exactness that this data allows."""
        return "order-only" if self.inexact else "equal-world-size"

    @property
    def limit(self) -> str:
        """The limitation shown in the startup banner."""
        return self.inexact or "the loop reduces its own gradients, so it resumes to the same bits on the same number of ranks only"

    def facts(self) -> dict[str, Any]:
        """Return the metadata. Sample ids are unknown, so the journal records digests of the batch contents."""
        return {"kind": "foreign", "ids": "content", **self.given}

    def recorded(self) -> dict[str, Any]:
        return {}

    def default_units(self, world_size: int) -> int:
        return self.per_step

    def num_steps(self) -> int | None:
        return None

    def bind(self, *, units: int, block: range, rank: int, world_size: int) -> None:
        """Do nothing, because the loop reads its own data. The same holds for the other reading methods."""

    def seek(self, step: int) -> None: ...

    def units(self) -> Iterator[Unit]:
        return iter(())

    def state(self) -> dict[str, Any]:
        buckets = {key: order.state() for key, order in self.buckets.items()}
        return ({"buckets": buckets} if buckets else {}) | self.rank_state() | ({"split": split_of(self.given)} if self.is_resplit else {})

    def load_state(self, state: Mapping[str, Any], step: int) -> None: ...

    def close(self) -> None: ...


class OwnLoopStartup(Startup):
    """Startup for an external loop. It records how gradients are reduced, and imposes no requirement on that."""

    wrapped: tuple[Any, ...] = ()
    origin: Mapping[str, Any] = MappingProxyType({})
    source: OwnLoopData
    split_change: SplitChange | None = None

    def _adopt(self, plan: Plan) -> None:
        """Accept another batch split or number of processes. `_compare` reports it."""
        if plan.options.get("loop") == "foreign":
            created, now = plan.options["data"], self.source.facts()
            data = with_split(created, now)
            if "sampler_seed" in now and (created.get("world_size") == 1) != (now.get("world_size") == 1):
                data["sampler_seed"] = now["sampler_seed"]  # Lightning adds a seeded sampler only for several processes
            self.source.is_resplit = data != created
            plan = structs.replace(plan, stored_world_size=0, options=plan.options | {"data": data, "units": self.source.per_step})
        super()._adopt(plan)

    def _compare(self, plan: Plan) -> None:
        super()._compare(plan)
        start, world_size = self.start, self.exchange.world_size
        if world_size > plan.stored_world_size:
            first = _broadcast(start.loader_state, self.exchange)
            if self.exchange.rank >= plan.stored_world_size:
                start.loader_state = first
        self.source.is_resplit |= "split" in start.loader_state
        created = plan.options["data"]
        before = with_split(created, start.loader_state.get("split", created)) | {"world_size": plan.stored_world_size}
        now = self.source.facts() | {"world_size": world_size}
        if split_of(before) != split_of(now):
            resplit = self.source.resplit
            self.split_change = SplitChange(before, now, resplit(start.loader_state, SplitChange(before, now)) if resplit else None)
            start.differences += (str(self.split_change),)

    def _roles(self) -> Roles:
        return Roles(self.exchange.rank, self.exchange.world_size)  # the loop divides the work, so any mesh will do

    def _parallelism(self) -> dict[str, str]:
        placements = {parameter["placement"] for parameter in self.stack.layout().values()} - {"replicated"}
        return {"placements": "; ".join(sorted(placements))} if placements else {}

    def _birth_facts(self) -> dict[str, Any]:
        moving = moves_buckets(tuple(model for model in self.wrapped if not can_replay(model)), self.exchange.world_size)
        threads = self.config.threads or torch.get_num_threads()
        facts = super()._birth_facts() | {"threads": threads, "loop": "foreign", "gathered_ranks": MAX_GATHERED_RANKS}
        return facts | ({"buckets": "moving"} if moving else {}) | ({"started_from": self.origin} if self.origin else {})


def _broadcast(state: dict[str, Any], exchange: Exchange) -> Any:
    """Return rank 0's `state` on every rank, without pickling it."""
    encoded = msgpack.encode([(item.piece, view(item)) for item in flatten(state, "/state")])
    size = exchange.share(len(encoded), int)[0]
    data = exchange.broadcast(torch.frombuffer(bytearray(encoded.ljust(size)), dtype=torch.uint8, count=size).to(exchange.device))
    pieces = msgpack.decode(data.cpu().numpy().tobytes(), type=list[tuple[Piece, bytes]])
    return rebuild({piece.pointer: (piece, raw) for piece, raw in pieces}, "/state")


def moves_buckets(wrapped: tuple[Any, ...], world_size: int) -> bool:
    """Return True if DDP rebuilds its buckets, which changes the order of additions on three or more ranks."""
    return world_size > 2 and any(isinstance(m, DistributedDataParallel) and not m.find_unused_parameters for m in wrapped)


class OwnLoop:
    """One process's part in a run with an external loop. All ranks make the same calls in the same order.

    The constructor restores the newest state into the live objects, or creates the run from them. Each step costs a read of the losses
    and a small collective, which synchronize the device; see `step_report`. A snapshot costs one copy of the state.

    Args:
        parts: The live objects.
        data: The description of the loop's data.
        wrapped: The modules that reduce gradients, if different from those in `parts`.
        origin: The source of the initial state, if the loop loaded one itself.
        goes_on: The loop also takes over the data position of `start_from`.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        parts: Parts,
        data: OwnLoopData,
        wrapped: tuple[Any, ...] = (),
        lose_at_most: str | None = None,
        resume: str | None = None,
        origin: Mapping[str, Any] | None = None,
        goes_on: bool = False,
        **options: Unpack[Options],
    ) -> None:
        self._clock = SystemClock()
        moments = {"process": self._clock.monotonic()}
        use_exit_codes()
        directory = absolute(directory)
        self._config = _config_of(lose_at_most, resume, options, goes_on=goes_on)
        device = device_of(parts.models)
        self._stack = TrainingState(parts, Streams(self._config.seed or 0, device))
        self._is_inside = self._boundary_open = self._gave_up = False
        self._units: list[tuple[str, int, Any]] = []
        self._flags, self._data = Flags(), data
        self.loss = float("nan")
        self._wrappers = ddp_wrappers(keyed_parts(wrapped, "model") or parts.models)
        self._ranks_per_batch = _ranks_per_batch(parts)
        if self._ranks_per_batch > 1:
            data.given = {**data.given, "ranks_per_batch": self._ranks_per_batch}
        data.buckets = {key: BucketOrder(model) for key, model in self._wrappers.items() if can_replay(model)}
        startup = OwnLoopStartup(directory, self._config, self._stack, data, device, self._clock, moments)
        startup.wrapped, startup.origin = tuple(self._wrappers.values()), dict(origin or {})
        self._session = Session(startup, DriverHooks(enter=self._enter, finish=self._finish, hand_over=self.abandon, release=lambda: None))
        seeded = self.streams.read()
        self._session.open()
        self.split_change = startup.split_change
        """How the batch split differs from the checkpoint's, or None. The driver must convert its position before the next snapshot."""
        if self.split_change is not None and self._ranks_per_batch > 1:
            self._reseed_like(seeded)
        is_moved = parts.stages is not None and self.split_change is not None  # the saved order may be another stage's
        for key, order in data.buckets.items():
            order.start(None if is_moved else self.rank_state.get("buckets", {}).get(key))
        self._session.heartbeat.mark(Phase.OUTSIDE)

    def _enter(self, plan: Plan) -> int:
        self._buffers = self._track_buffers()
        world_size = self._session.exchange.world_size  # older runs always gather, so that their journals stay comparable
        self._combine = gather_reports if world_size <= plan.options.get("gathered_ranks", world_size) else add_reports
        self.is_resumed = plan.source != "fresh"
        self._unchecked: Plan | None = plan if self.is_resumed else None
        self.start_from: StartFrom | None = None if self.is_resumed else self._config.start_from
        """The imported checkpoint, if this start created the run from one."""
        return 0

    def _reseed_like(self, seeded: dict[str, Any]) -> None:
        """Start new random streams, equal on those ranks that the script has seeded equally.

        Ranks that compute one batch together must draw the same dropout masks, but their saved streams may belong to different batches.
        """
        exchange, generation = self._session.exchange, self._session.checkpointer.generation

        def anew(initial: Any) -> dict[str, Any]:
            digests = exchange.share(content_digest(initial), str)
            self.streams.start_anew(generation, digests.index(digests[exchange.rank]))
            return self.streams.read()

        of_torch = {device: anew(state)["torch"][device] for device, state in seeded["torch"].items()}
        self.streams.write({name: anew(seeded[name])[name] for name in ("python", "numpy")} | {"torch": of_torch})

    def _track_buffers(self) -> BroadcastBuffers | OwnBuffers | None:
        replicas, models, stages = self._session.exchange, self._stack.models, self._stack.parts.stages
        if stages is not None:
            replicas = replicas.part([rank for rank, prefix in enumerate(replicas.share(stages.prefix, str)) if prefix == stages.prefix])
        if replicas.world_size > 1 and any(model.broadcast_buffers for model in self._wrappers.values()):
            return BroadcastBuffers(models, replicas)
        return OwnBuffers(models, replicas) if replicas.world_size > 1 or models.first_ranks_buffers else None

    @property
    def is_sharded(self) -> bool:
        """Whether the state is divided among the ranks."""
        return self._stack.is_sharded

    @property
    def completed(self) -> int:
        """The number of steps since the run was created."""
        return self._session.counters.step

    @property
    def rank_state(self) -> dict[str, Any]:
        """What `OwnLoopData.state` gave on this rank when the state was saved; {} for a fresh run."""
        return self._session.startup.start.loader_state

    @property
    def streams(self) -> Streams:
        """The process's random streams."""
        return self._stack.streams

    def hold(self) -> Rewind:
        """Copy the training state, to undo the effects of code that runs a second time after a restart."""
        return Rewind(self._stack)

    def enter(self) -> None:
        """Start the loop: save a new run's initial state, and defer stop requests to step boundaries from now on."""
        self._require_open()
        self._session.stop.underway()
        if not self.is_resumed and not self.completed:
            self._boundary_open = True
            self.boundary()
        self._session.stop_if_requested()

    def begin(self) -> None:
        """Begin a step. Call before fetching its data."""
        self._require_open()
        self._is_inside = True
        position[0] = self.completed + 1
        self._units.clear()
        self._session.heartbeat.begin(self.completed + 1)
        self._session.heartbeat.mark(Phase.DATA)

    def no_data(self) -> bool:
        """Record that the data is exhausted. Returns True if no step is in progress, so the state is that of the last boundary."""
        if not self._units and not self._boundary_open:
            self._is_inside = False
            self._session.heartbeat.mark(Phase.OUTSIDE)
        return not self._is_inside

    def computing(self) -> None:
        """Record that the forward pass of a micro-batch begins."""
        self._session.heartbeat.mark(Phase.UNIT, len(self._units))
        failpoint("step.forward")

    def unit(self, digest: str, samples: int, loss: Any = None) -> None:
        """Record a micro-batch after its backward pass.

        Args:
            digest: The `content_digest` of the micro-batch.
            samples: Its number of samples.
            loss: Its share of this rank's loss for the step, or None if unknown. A tensor is read when the step ends.
        """
        failpoint("step.backward")
        self._units.append((digest, samples, sharded.local(loss.detach()) if torch.is_tensor(loss) else loss))

    def step(self, *, skipped: bool = False) -> None:
        """Record an optimizer step. Call on all ranks. `skipped` means that the GradScaler skipped it after an overflow.

        Raises:
            StepLost: Another rank has failed, or the replicas differ.
            GaveUp: An earlier state was non-finite.
        """
        self._require_open()
        report = self._report(skipped)
        self._session.heartbeat.mark(Phase.COLLECTIVE)
        failpoint("step.reduce")
        step = self.completed + 1
        try:
            total = self._combine(self._session.exchange, report)
            if total.wrote_buffers and self._buffers is not None:
                self._buffers.settle()
            self._check_data(step)
        except ExchangeFailed as error:
            raise StepLost(f"step {step} was applied, but the connection between the ranks is lost: {error}") from error
        self._flags = total.flags
        applied = self._applied(total)
        self.loss = applied.loss
        counters = self._session.counters
        counters.step, counters.samples = step, counters.samples + applied.num_samples
        counters.applied += applied.status == "applied"
        counters.skipped += applied.status == "skipped"
        self._session.checkpointer.stepped(0, applied, self._clock.monotonic())
        self._units.clear()
        self._boundary_open = True
        self._session.heartbeat.done()
        self._session.heartbeat.mark(Phase.OUTSIDE)  # the framework's evaluations and saves may take any time
        failpoint("step.applied")
        self._require_intact(lambda: self._session.checkpointer.integrity.check(self._flags))
        if self._config.anomalies.nan != "ignore" and self._flags.poisoned:
            self._give_up(self._session.startup.link.poison or "an earlier state was not finite")

    def _check_data(self, step: int) -> None:
        """After a restart, lower the certificate's grade if any rank could not reproduce its data."""
        plan, self._unchecked, exchange = self._unchecked, None, self._session.exchange
        if plan is not None and (reason := max(exchange.share(self._data.mismatch(), str))):
            journal = JournalClient(self._session.startup.link, plan, exchange.rank, exchange.world_size)
            journal.event("diverged", step - 1, reason=f"inexact resume: {reason}")

    def _report(self, skipped: bool) -> StepReport:
        losses = [loss for _, _, loss in self._units]
        known = bool(losses) and all(loss is not None for loss in losses)
        return StepReport(
            units=tuple(digest for digest, _, _ in self._units),
            samples=sum(samples for _, samples, _ in self._units),
            loss=bits(sum(float(loss) for loss in losses)) if known else "",
            skipped=skipped,
            flags=self._session.checkpointer.flags(self._session.stop.requested),
            wrote_buffers=self._buffers is not None and self._buffers.were_written(),
        )

    def _applied(self, total: StepTotal) -> Applied:
        """Return the step's journal entry. The loss is the mean over all ranks or, in a pipeline, over those that have one."""
        needed = self._session.exchange.world_size if self._stack.parts.stages is None else 1
        loss = total.loss_sum / total.num_losses if total.num_losses >= needed else None
        return Applied(
            loss=float("nan") if loss is None else loss,
            loss_bits=loss_bits(loss),
            status="skipped" if total.skipped else "applied",
            num_samples=total.samples // self._ranks_per_batch,
            units=total.units,
        )

    def boundary(self, *, last: bool = False) -> None:
        """Take a snapshot if one is due. Call after the step's logging and evaluation.

        With `last`, wait until it is durable. If any rank has a stop request, commit and raise SystemExit(0).
        """
        if not self._boundary_open:
            return
        self._require_open()
        self._boundary_open = False
        if last and self.completed:  # no later step would carry the comparison
            self._require_intact(self._session.checkpointer.integrity.inspect)
        if (last or self._session.checkpointer.must_wait) and self.completed and self._config.anomalies.nan != "ignore":
            found = first_poison(self._session.startup.pieces(self._session.counters))
            if found:
                self._give_up(found)
        with Interrupt().waiting():  # or the agent's pending reply would answer the next request
            stop = self._session.boundary([self._flags], last=last)
            self._is_inside = False
        if stop:
            self._session.stop_and_exit()

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Log metrics of the last step, as `Run.log` does. They are dropped if its boundary has passed."""
        if self._boundary_open and not self._session.is_closed and self.completed:
            self._session.checkpointer.log(metrics)

    def save(self, *, milestone: bool = False) -> None:
        """Take a snapshot at the coming boundary, even if none is due. A milestone is never pruned."""
        if self._boundary_open and not self._session.is_closed:
            self._session.checkpointer.want(milestone, False)

    def save_now(self) -> None:
        """Take a snapshot at once, because the loop has ended. Uses no collective."""
        if self._session.is_active and not self._gave_up:
            self._is_inside = self._boundary_open = False
            with Interrupt().waiting():
                self._session.checkpointer.save(milestone=False, wait=False)
                self._session.heartbeat.mark(Phase.OUTSIDE)

    def interrupt(self) -> None:
        """Note that the loop was left at an unknown point, so that `close` does not save the state."""
        self._is_inside = True
        self._session.heartbeat.mark(Phase.OUTSIDE)

    def leave(self, error: BaseException) -> None:
        """Report that this rank is exiting with an error, so that the others do not wait for it."""
        self._session.startup.leave(error)

    def close(self) -> None:
        """Commit the last boundary, wait until it is durable, and disconnect. Later changes are not saved. Idempotent."""
        self._session.close()

    def abandon(self) -> None:
        """Close without another snapshot. Earlier snapshots still become durable. Idempotent."""
        self._is_inside = self._gave_up = True
        self._session.close()

    def _finish(self) -> bool:
        self._session.heartbeat.mark(Phase.OUTSIDE)
        if self._is_inside and not self._gave_up:
            step = self.completed + (not self._boundary_open)
            warnings.warn(f"step {step} was left half-way: what it did is not saved", SaveWarning, stacklevel=4)
        return not self._is_inside

    def _require_intact(self, finds_corruption: Callable[[], bool]) -> None:
        """After a corruption, discard the suspect snapshots and raise StepLost, because only a restart can rewind the loop."""
        try:
            if not finds_corruption():
                return
        except ExchangeFailed as error:
            raise StepLost(f"the replicas could not be compared after step {self.completed}: {error}") from error
        self._is_inside = self._gave_up = True
        self._boundary_open = False
        plan, _ = self._session.checkpointer.leave_corruption()
        raise StepLost(f"silent data corruption was detected. A restart resumes from the verified step {plan.step}")

    def _give_up(self, why: str) -> NoReturn:
        self._is_inside = self._gave_up = True  # nothing of it may be saved
        raise GaveUp(
            f"after step {self.completed}: {why}. The newest checkpoint is from before it. In a script's own loop no step can be "
            'skipped or rolled back; pass anomalies="ignore" to continue'
        )

    def _require_open(self) -> None:
        if self._session.is_closed:
            raise RuntimeError("this run is closed; its loop has ended, or close() was called")


def _config_of(lose_at_most: str | None, resume: str | None, options: Options, *, goes_on: bool) -> RunConfig:
    for name in _NOT_OURS:
        if name in options:
            raise TypeError(f"{name}= belongs to unbroken.Run: here the loop and its reduction are the library's own; leave it out")
    config = configure(lose_at_most, resume, Options(**options, reduce="ring"))
    if config.replay is not None:
        raise Refused("unbroken materialize recomputes steps of unbroken.Run only, not of a script's own loop")
    if config.start_from is not None and goes_on:
        config = dataclasses.replace(config, start_from=structs.replace(config.start_from, goes_on=True))
    return config


def _ranks_per_batch(parts: Parts) -> int:
    """Return how many ranks compute each batch together, through tensor and pipeline parallelism."""
    world_size = torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1
    depth = 1 if parts.stages is None else parts.stages.num_ranks
    return depth * sharded.ranks_per_batch(parts.models, world_size // depth)


def content_digest(value: Any) -> str:
    """Hash a micro-batch to 32 hex digits: tensors, arrays, numbers, text, in dicts (any order), lists and tuples.

    For other objects, only the class is hashed. Cost: a copy of its tensors to the host and 1 ns per byte.
    """
    digest = blake3()
    _feed(digest, value)
    return digest.hexdigest(length=16)


def _feed(digest: Any, value: Any) -> None:
    if torch.is_tensor(value) and value.is_nested:
        _feed(digest, value.unbind())
    elif torch.is_tensor(value) and value.layout != torch.strided:
        sparse = value.detach().to_sparse().coalesce()
        _feed(digest, (sparse.indices(), sparse.values()))
    elif torch.is_tensor(value):
        plain = sharded.local(value.detach()).cpu().contiguous()
        digest.update(f"{plain.dtype}{list(plain.shape)}".encode())
        digest.update(host_bytes(plain))
    elif isinstance(value, np.ndarray) and value.dtype != object:
        digest.update(f"{value.dtype}{list(value.shape)}".encode())
        digest.update(np.ascontiguousarray(value).tobytes())
    elif isinstance(value, Mapping):
        for key in sorted(value, key=str):
            digest.update(f"{{{key!r}".encode())
            _feed(digest, value[key])
    elif isinstance(value, list | tuple):
        digest.update(f"[{len(value)}".encode())
        for child in value:
            _feed(digest, child)
    elif value is None or isinstance(value, str | bytes | bool | int | float):
        digest.update(f"{type(value).__name__}:{value!r}".encode())
    else:
        digest.update(type(value).__qualname__.encode())
