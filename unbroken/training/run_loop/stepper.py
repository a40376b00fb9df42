"""Drive one step of a `Run`: yield its units, then apply the update on all ranks or return to the
last boundary.

This module handles the work between boundaries, and `checkpointer` the work at them. The state is
consistent (`is_whole`) once a step is applied or undone. While the optimizers run it is not, and
must not be saved.

A *deal* says which rank computes which units, and a rank's *block* is its units. The `regular` deal
divides them evenly. After the loss of a rank, the recovery policy may use another: it keeps
finished gradients of the failed attempt, *drops* units, or has *shadow* ranks mirror the units of
others. A step is *refused* if one of its collectives fails.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from msgspec import structs

from unbroken.agent.heartbeat import Phase
from unbroken.core.errors import StepLost
from unbroken.core.order.deal import Deal, Report, regular_deal
from unbroken.core.order.ledger import unit_digest
from unbroken.core.order.schedule import ranks_per_host
from unbroken.core.ports import failpoint, position
from unbroken.data.source import Unit
from unbroken.training.anomalies import Action
from unbroken.training.batch_scaling import scale_learning_rates
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.collectives.flags import Flags
from unbroken.training.connections import Connections
from unbroken.training.live_state import LiveState
from unbroken.training.progress import Applied
from unbroken.training.run_loop.anomaly_guard import AnomalyGuard
from unbroken.training.run_loop.data.cursor import Cursor
from unbroken.training.run_loop.data.loader import OrderedSource
from unbroken.training.run_loop.policies.base import FirstAttempt, Policy
from unbroken.training.run_loop.policies.shadow_check import ShadowCheck
from unbroken.training.run_loop.step.clipping import Clipper
from unbroken.training.run_loop.step.facts import RankFacts, UnitFacts, share_facts
from unbroken.training.run_loop.step.micro import Batch, Micro
from unbroken.training.run_loop.step.optimizers import Allowed
from unbroken.training.run_loop.step.reduce import Reduced
from unbroken.training.run_loop.step.ring import RingUpdate
from unbroken.training.run_loop.step.roles import Roles, roles_of
from unbroken.training.run_loop.step.sharded import ShardedUpdate, max_shards
from unbroken.training.run_loop.step.undo import Undo
from unbroken.training.run_loop.step.update import (
    Finished,
    Update,
    check_clip,
    passed_over,
    refuse_scaled,
)
from unbroken.training.run_loop.verification.verifier import Verifier
from unbroken.training.session.session import Session
from unbroken.training.settings import RunSettings


class Stepper:
    """Runs one step at a time on this rank. All ranks call the same methods in the same order.

    `Run` makes a new one after each recovery. For each step it calls `has_data`, and then either
    `pass_over` alone, or `begin`, `step` and `end`.

    Attributes:
        is_inside: A batch has been yielded, and its step is neither committed nor given up.
        is_own: The script is inside `with run.update()`, where it steps the optimizers itself.
        flags: The combined flags of all ranks in the last committed step.
    """

    def __init__(
        self, session: Session, guard: AnomalyGuard, policy: Policy, first: FirstAttempt
    ) -> None:
        context = session.context
        counters = session.counters
        checkpointer = session.checkpointer
        self._source = context.live.source
        self._policy = policy
        self._first = first
        self._counters = counters
        self._checkpointer = checkpointer
        self._guard = guard
        self._bad_steps = context.bad_steps
        self._state = context.live.state
        self._streams = context.live.state.streams
        self._exchange = context.exchange
        self._heartbeat = context.connections.watchdog.heartbeat
        self._is_ring = context.config.reduce == "ring"
        roles = roles_of(self._state, self._exchange)
        interleave = _interleave(context.settings, context.live, roles.world_size)
        self._update = _make_update(
            context.settings,
            context.connections,
            context.live,
            roles,
            interleave=interleave,
            outlives_replicas=policy.options.continues,
        )
        self._shadows = ShadowCheck(
            context.connections, context.live, checkpointer.integrity, self._update
        )
        self._sharded = self._update if isinstance(self._update, ShardedUpdate) else None
        self._update.optimizers.clipper = Clipper(
            self._exchange if self._sharded else None, context.settings.clip_version
        )
        self._lr_hooks = scale_learning_rates(
            self._state.parts.optimizers.values(), context.settings.lr_factor
        )
        self._undo = Undo(self._state.parts.extras)
        self._roles = roles
        rank = roles.rank
        world_size = roles.world_size
        self._deal = self._regular = regular_deal(
            context.settings.num_units, world_size, interleave
        )
        block = self._regular.units[rank]
        assert isinstance(block, range)
        context.live.source.bind(
            units=context.settings.num_units, block=block, rank=rank, world_size=world_size
        )
        self._cursor = Cursor(context.live.source, block)
        self._follow_deals()
        self._cursor.start(counters.step + 1, session.generation.loader_state)
        self._verifier = Verifier(
            context.connections,
            context.live,
            checkpointer.integrity,
            guard.coverage,
            self._update,
            roles=roles,
            deal=self._regular,
            padding=self._cursor.padding,
        )
        self._attempt = 0
        self._was_skipped = False
        self._digest = ""
        self._outcome: bool | None = None  # True if the step was committed, False if it was undone
        self._batch = Batch(0, self._micros)
        self._turn = 0  # the number of the pass over the batch
        self._reduced: Reduced | None = None
        self._holds_units = False
        self._held: list[Unit] = []
        self.is_inside = False
        self.is_whole = True
        self.is_own = False
        self.flags = Flags()
        self._finished: Finished | None = None
        self._scheduler_steps: list[Any] = []
        self.must_regroup = False
        """The step has failed, and cannot be retried in this process group."""

    @property
    def gradient_bytes(self) -> int:
        """The memory used by gradient buffers."""
        return self._update.reduction.buffers_bytes + (
            self._sharded.added_bytes if self._sharded else 0
        )

    @property
    def was_applied(self) -> bool:
        """True if the most recent step was committed, whether it was applied or skipped."""
        return bool(self._outcome)

    @property
    def was_refused(self) -> bool:
        """True if the most recent step was undone, for a retry or a rollback."""
        return self._outcome is False

    def has_data(self) -> bool:
        """Return False when the data has ended."""
        self._heartbeat.begin(self._counters.step + 1)
        self._cursor.block = self._to_compute(self._counters.step + 1)
        self._heartbeat.mark(Phase.DATA, next(iter(self._cursor.block), 0))
        self._bad_steps.computing = self._counters.step + 1
        if self._skips_loading():
            return True
        has_step = self._cursor.has_step()
        if not has_step:
            self._bad_steps.computing = 0
        return has_step

    def _skips_loading(self) -> bool:
        """Return True if the next step is left out after an error, and its samples are known
        without loading them.
        """
        return isinstance(self._source, OrderedSource) and bool(
            self._bad_steps.reason(self._counters.step + 1)
        )

    def begin(self) -> Batch:
        """Return the units of the next step, or of the failed step that is being retried."""
        self._enter()
        self._heartbeat.mark(Phase.UNIT, next(iter(self._cursor.block), 0))
        return self._batch

    def end(self) -> None:
        """Raise RuntimeError if the loop asks for the next batch without having
        called run.step().
        """
        if self.is_inside and self._outcome is None:
            raise RuntimeError(
                "the loop asked for the next batch without run.step() or run.update(); call one "
                "of them for each batch"
            )

    def give_up(self) -> None:
        """Roll buffers, gradients, extras, RNG state and the data position back to the last
        boundary.
        """
        self._streams.leave()
        if self.is_inside:
            self.is_inside = False
            self._outcome = None
            self.is_whole = self.is_whole and not self._undo.changed()
            self._start_over()
            self._put_back()
            self._repeat()
        elif self._cursor.is_broken:
            self._cursor.repeat(self._counters.step + 1)

    def step(
        self, stop: bool, clip_grad_norm: float | None, now_s: Callable[[], float]
    ) -> Applied | None:
        """Reduce and apply the gradients.

        Returns None if the step failed and was rolled back. `now_s` gives its timestamp.
        """
        self._streams.leave()
        if self._outcome is not None:
            raise RuntimeError("run.step() was called twice for one batch")
        if self.is_own:
            raise RuntimeError(
                "run.step() inside run.update(): call update.reduce() and your optimizers' step() "
                "there"
            )
        check_clip(clip_grad_norm)
        self._require_all_units("run.step()")
        failpoint("step.reduce")
        try:
            reduced = self._update.reduce(
                self._flags(stop), lambda: self._heartbeat.mark(Phase.COLLECTIVE)
            )
            must_repeat = self._shadows.must_repeat(
                self._counters.step + 1, reduced.facts.flags.shadow_sum
            )
            verdict: tuple[Action, str] = (
                ("rollback", "") if must_repeat else self._guard.judge(reduced)
            )
        except ExchangeFailed as error:
            self._refuse(error)
            return None
        action, reason = verdict
        if action == "rollback":
            self._outcome = False
            self._put_back()
            if must_repeat:
                self._repeat()
            self._heartbeat.mark(Phase.BODY)
            return None
        self._heartbeat.mark(Phase.UPDATE)
        self.is_whole = False
        checks = {"check_norm": self._guard.checks_norm, "careful": self._guard.is_careful()}
        skip, lost_share = reason if action == "skip" else "", self._lost_share(reduced)
        try:
            applied = self._update.apply(
                reduced, clip_grad_norm, skip=skip, lost_share=lost_share, **checks
            )
        except ExchangeFailed as error:
            # The collectives here belong to clipping sharded gradients, so no optimizer has run.
            if not self._policy.options.continues or self._state.parts.scaler is not None:
                raise
            self.is_whole = True
            self._refuse(error)
            return None
        return self._done(applied, reduced, action, now_s)

    def pass_over(self, stop: bool, now_s: Callable[[], float]) -> bool:
        """Commit the next step as skipped, without computing it, if an anomaly rule says so.

        Returns False otherwise.

        Its samples count as used, so that the certificate accounts for them. Also costs one small
        gather.
        """
        step = self._counters.step + 1
        reason = self._guard.passes_over(step)
        if not reason:
            return False
        self._enter()
        position[0] = step
        if self._skips_loading():
            loaded = {}
            self._bad_steps.save_batches(
                step, [{"indices": self._ids(number)} for number in self._cursor.block]
            )
            self._cursor.repeat(step + 1)
        else:
            taken = [self._cursor.take(step, number) for number in self._cursor.block]
            loaded = {unit.unit: (unit.ids, unit.weight) for unit in taken}
            self._bad_steps.save_batches(step, [unit.data for unit in taken])
        units = []
        for number in self._deal.units[self._roles.rank]:
            ids, weight = loaded.get(number) or (self._ids(number), len(self._ids(number)))
            units.append(UnitFacts(number, unit_digest(ids), weight, "", samples=weight))
        own_facts = RankFacts(
            units=tuple(units if self._roles.is_first else ()), flags=self._flags(stop)
        )
        try:
            facts = share_facts(self._exchange, own_facts, self._update.reduction.shares.most_units)
        except ExchangeFailed as error:
            self._refuse(error)
            return True
        self._outcome = True
        self.is_inside = False
        self._commit(passed_over(facts, reason), Reduced(facts), now_s())
        self._guard.passed_over()
        failpoint("step.applied")
        return True

    def has_bad_norm(self) -> bool:
        """Return True if the last step's deferred clip norm is not finite."""
        return self._update.has_bad_norm()

    @property
    def was_skipped(self) -> bool:
        """True if the last committed step was skipped because of an anomaly."""
        return self._was_skipped

    def leave(self) -> tuple[Report, Finished | None]:
        """Close this stepper between two steps, and return what the rank brings to a new process
        group.

        Raises:
            StepLost: The loop has changed state that cannot be restored, although `run.step()`
                returned False.
        """
        step = self._counters.step + 1
        finished = self._finished
        self.is_whole = False
        if self.must_regroup and self._policy.options.continues:
            if changed := self._undo.changed() or ["scheduler"] * (
                self._scheduler_steps != self._read_schedulers()
            ):
                raise StepLost(
                    f"step {step} was undone, but the loop has updated {changed}: do that only if "
                    "run.step() returns True"
                )
            self._undo.back()
            self._streams.back()
        self.close()
        deal = self._deal_of(step)
        assigned = sorted(set(deal.units[self._roles.rank]).difference(deal.dropped))
        return Report(step - 1, tuple(assigned), finished.numbers if finished else ()), finished

    def mark(self) -> None:
        """Record the RNG state at a boundary, to restore if the next step is undone."""
        self._streams.mark()

    def close(self) -> None:
        """Remove our hooks from the user's objects."""
        self._shadows.close()
        self._verifier.close()
        self._update.close()
        for hook in self._lr_hooks:
            hook.remove()

    def _deal_of(self, step: int) -> Deal:
        return (
            self._first.deal
            if self._first.deal and step == self._counters.step + 1
            else self._policy.deal(step, self._regular)
        )

    def _flags(self, stop: bool) -> Flags:
        flags = self._checkpointer.flags(stop)
        if not self._policy.options.continues:
            return flags
        return structs.replace(
            flags, regroup=self._policy.has_replacements(), shadow_sum=self._shadows.term
        )

    def _lost_share(self, reduced: Reduced) -> float:
        """Return the share of the step's samples whose gradient is extrapolated."""
        if not self._deal.dropped or self._policy.options.compensate != "extrapolate":
            return 0.0
        return int(reduced.facts.units["samples"][list(self._deal.dropped)].sum()) / max(
            1, reduced.facts.num_samples
        )

    def _read_schedulers(self) -> list[Any]:
        return [
            getattr(one, "last_epoch", None)
            for one in (*self._state.parts.schedulers.values(), *self._state.parts.extras.values())
        ]

    def _to_compute(self, step: int) -> Sequence[int]:
        """Return the units that this rank loads and computes.

        Units that it only mirrors as a shadow come first, so that the gradients of its own can be
        sent during the last backward.
        """
        deal, rank = self._deal_of(step), self._roles.rank
        if deal is self._regular:
            return deal.units[rank]
        kept = (
            self._first.finished.numbers
            if self._first.finished and deal is self._first.deal
            else ()
        )
        return [
            *deal.mirrored.get(rank, ()),
            *sorted(set(deal.units[rank]).difference(kept, deal.dropped)),
        ]

    def _follow_deals(self) -> None:
        """Let the loader prefetch whatever this rank is dealt, from the next step on."""
        step = self._counters.step + 1
        self._cursor.block = block = self._to_compute(step)
        if isinstance(self._source, OrderedSource):
            self._source.follow(lambda later: block if later == step else self._to_compute(later))

    def _repeat(self) -> None:
        """Load the units of the next step again."""
        self._first = FirstAttempt()  # the attempt has used up what was kept
        self._follow_deals()
        self._cursor.repeat(self._counters.step + 1)

    def _ids(self, unit: int) -> Any:
        assert isinstance(self._source, OrderedSource), (
            "only its units can be dealt to another rank"
        )
        return self._source.ids(self._counters.step + 1, unit)

    def _micros(self) -> Iterator[Micro]:
        """Yield the micro-batches of one pass: this rank's units, the padding that a sharded model
        needs, and the other ranks' units that `verify` recomputes.
        """
        step = self._counters.step + 1
        if self._turn:
            self._update.allow_optimizer_step(Allowed.WITH_CLOSURE)
        self._verifier.begin(
            step, self._turn, skip=self._is_ring or self._deal is not self._regular
        )
        for number in self._cursor.block:
            self._heartbeat.mark(Phase.DATA, number)
            unit = self._take(step, number)
            self._heartbeat.mark(Phase.UNIT, number)
            self._digest = digest = unit_digest(unit.ids)
            if unit.weight:
                yield from self._compute(unit)
                continue
            self._update.finish_unit(number, digest, 0, None)
            if self._rounds_left():
                yield from self._pad(step)
        for _ in range(self._rounds_left()):
            yield from self._pad(step)
        yield from self._verifier.recompute()

    def _rounds_left(self) -> int:
        return self._sharded.rounds_left if self._sharded else 0

    def _pad(self, step: int) -> Iterator[Micro]:
        """Yield a unit of weight 0, so that this rank joins a backward pass of a sharded model."""
        number = max(self._cursor.block, default=-1) + 1
        self._heartbeat.mark(Phase.DATA, number)
        unit = self._cursor.padding(step)
        self._heartbeat.mark(Phase.UNIT, number)
        return self._compute(unit)

    def _compute(self, unit: Unit) -> Iterator[Micro]:
        """Yield one micro-batch to the loop, and check that it ran backward."""
        self._update.start_unit()
        self._verifier.keep(unit)
        self._streams.enter(unit.step, unit.unit, self._turn)
        position[0] = unit.step
        failpoint("step.forward")
        micro = Micro(
            unit, self._backward, is_collective=self._state.is_sharded, is_padding=not unit.weight
        )
        self._shadows.watch(micro)
        yield micro
        self._streams.leave()
        if micro.done:
            return
        if self._rounds_left():
            raise RuntimeError(
                f"a micro-batch of step {unit.step} ended without micro.backward(loss): backward "
                "of a sharded model is a collective, so call it for every micro, also for padding "
                "and at weight 0"
            )
        if micro.weight and not self._is_ring:
            raise RuntimeError(
                f"unit {unit.unit} of step {unit.step} ended without micro.backward(loss): call "
                "it, not loss.backward(), once for each micro, before the next one is taken"
            )
        self._update.finish_unit(unit.unit, self._digest, micro.weight, None, unit.weight)

    def _take(self, step: int, number: int) -> Unit:
        """Return a unit, from the loader or from those kept for a further pass.

        Units are kept only once the script has made a second pass (`run.update()`). The first step
        with one therefore loads its units again.
        """
        block = self._cursor.block
        if self._turn and number == block[0] and len(self._held) != len(block):
            self._holds_units = True
            self._held.clear()
            self._cursor.repeat(step)
        if len(self._held) == len(block):
            return self._held[block.index(number)]
        unit = self._cursor.take(step, number)
        if self._holds_units:
            self._held.append(unit)
        return unit

    def _backward(self, micro: Micro, loss: torch.Tensor | None) -> None:
        failpoint("step.backward")
        samples = len(micro.ids)
        if loss is not None:
            refuse_scaled(self._state.parts.scaler, loss)
            is_last = (
                micro.unit in self._cursor.block[-1:]
                and micro.unit in self._deal.units[self._roles.rank]
            )
            # The last unit's gradients may be sent during backward, unless a check reads them.
            last_unit = (
                micro.unit
                if is_last and not (self._verifier.is_due or self._shadows.is_due)
                else None
            )
            self._update.backward(loss, micro.weight, samples, last_unit=last_unit)
        elif micro.weight or self._rounds_left():
            self._update.take_over(micro.weight, samples)
        self._verifier.computed(micro, loss)
        self._shadows.computed(micro, loss)
        if not micro.is_padding:
            self._update.finish_unit(
                micro.unit, self._digest, micro.weight, loss if micro.weight else None, samples
            )

    def _enter(self) -> None:
        """Begin an attempt at the next step. After an undone one, `_put_back` has done a part."""
        if (deal := self._deal_of(self._counters.step + 1)) is not self._deal:
            self._deal = deal
            self._update.redeal(deal)
        if self._outcome is not False:
            self._undo.mark()
            self._update.begin()
        if self._first.finished:
            self._update.resume(self._first.finished)
        # A dropped unit enters the sum with weight 0, without being loaded.
        for number in set(deal.dropped).intersection(deal.units[self._roles.rank]):
            self._update.finish_unit(
                number, unit_digest(ids := self._ids(number)), 0, None, len(ids)
            )
        self._shadows.begin(deal)
        self._outcome = None
        self.is_inside = True
        self._start_over()

    def _start_over(self) -> None:
        self.is_own = False
        self._turn = 0
        self._reduced = None
        self._held.clear()
        self._batch = Batch(self._counters.step + 1, self._micros)

    def _require_all_units(self, what: str) -> None:
        rank = self._roles.rank
        done = self._update.num_done
        due = len(self._deal.units[rank]) + len(self._deal.mirrored.get(rank, ()))
        if done != due or self._rounds_left() or (self.is_own and not self._batch.begun):
            raise RuntimeError(f"{what} after {done} of {due} units: iterate over the whole batch")

    def _done(
        self, applied: Applied, reduced: Reduced, action: Action, now_s: Callable[[], float]
    ) -> Applied:
        self._outcome = True
        self.is_inside = False
        self.is_own = False
        self._commit(applied, reduced, now_s())
        self.is_whole = True
        self._heartbeat.done()
        failpoint("step.applied")
        self._guard.committed(applied, action)
        return applied

    def _commit(self, applied: Applied, reduced: Reduced, now_s: float) -> None:
        self._bad_steps.computing = 0
        self.flags = reduced.facts.flags
        self._was_skipped = bool(applied.reason)
        self._counters.advance(applied)
        self._checkpointer.stepped(self._attempt, applied, now_s)
        self._policy.applied(self._counters.step, self._deal)
        self._first = FirstAttempt()
        self._attempt = 0

    def _refuse(self, error: ExchangeFailed) -> None:
        """Undo a step whose collective has failed, and ask the policy what follows.

        The collective may have succeeded on other ranks.
        """
        step = self._counters.step + 1
        self._outcome = False
        with self._heartbeat.within(Phase.VERDICT):
            self._exchange.abandon()
            if changed := self._undo.changed():
                raise StepLost(
                    f"step {step} was refused ({error}) and extras {changed} have changed in it, "
                    "so it cannot be retried in place"
                )
            attempt = self._policy.step_failed(step, self._attempt, error)
            self._finished = self._update.finished
            self._put_back()
            self._scheduler_steps = self._read_schedulers()
            self.must_regroup = attempt is None
            if attempt is not None:
                self._attempt = attempt
                self._finished = None
                self._exchange.connect(f"{self._checkpointer.generation}/{step}/{attempt}")
                self._repeat()
        self._heartbeat.mark(Phase.BODY)

    def _put_back(self) -> None:
        self._update.undo()
        self._undo.back()
        self._streams.back()


def _interleave(settings: RunSettings, live: LiveState, data_ranks: int) -> int:
    """Return how many consecutive ranks take their units round-robin (see `core.order.units`).

    That is the number of shards if any rank can load any unit. If a unit's data depends on the rank
    that loads it, the run keeps its stored value, as far as that divides `data_ranks`.
    """
    grade = live.source.grade
    if grade == "exact" or (grade == "order-only" and settings.stored_interleave):
        return max_shards(live.state)
    return math.gcd(settings.stored_interleave or 1, data_ranks)


def _make_update(
    settings: RunSettings,
    connections: Connections,
    live: LiveState,
    roles: Roles,
    *,
    interleave: int,
    outlives_replicas: bool,
) -> Update:
    num_units = settings.num_units
    weight = full_weight(live.source.facts(), num_units)
    common = live.state, num_units, connections.exchange, weight
    if settings.config.reduce == "ring" and not live.state.is_sharded:
        return RingUpdate(*common)
    per_host = ranks_per_host(connections.nodes.groups, roles.degree)
    if live.state.is_sharded:
        return ShardedUpdate(
            *common,
            roles=roles,
            interleave=interleave,
            per_host=per_host,
            outlives_replicas=outlives_replicas,
        )
    return Update(*common, interleave=interleave, per_host=per_host)


def full_weight(data: Mapping[str, Any], num_units: int) -> int:
    """Return the number of samples in a full step, assuming one per unit if the data's metadata
    does not say.
    """
    return int(data.get("global_batch") or num_units * int(data.get("batch_size") or 1))
