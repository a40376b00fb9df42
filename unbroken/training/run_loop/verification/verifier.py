"""Recompute a seeded sample of units on another rank, and compare the gradients' digests.

A wrong gradient reaches all replicas alike, so comparing replicas cannot find it. In a *check
round* every data-parallel rank recomputes one unit of another rank. A round therefore takes the
time of one unit and tests every device. After a mismatch, up to three ranks replay the unit several
times to find out who was wrong. All this happens before the step's gradients are reduced.

The rank that computes a unit for the step is its *owner*, and the one that recomputes it is its
*checker*. With `verify=0.05` and 4 units for each rank, every fifth step has one check round.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import torch
from msgspec import msgpack
from numpy.typing import NDArray
from torch.nn.parameter import is_lazy

from unbroken.agent.heartbeat import Phase
from unbroken.core.journal.corruption import Corruption
from unbroken.core.order.deal import Deal
from unbroken.core.order.streams import stream_seed
from unbroken.core.ports import failpoint
from unbroken.data.source import Unit
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.connections import Connections
from unbroken.training.integrity.monitor import IntegrityMonitor
from unbroken.training.integrity.verdicts import Verdict, judge_replay
from unbroken.training.live_state import LiveState
from unbroken.training.run_loop.step.micro import Micro
from unbroken.training.run_loop.step.roles import Roles
from unbroken.training.run_loop.step.update import Update
from unbroken.training.run_loop.verification.tap import GradientTap
from unbroken.training.run_loop.verification.unit_codec import decode_unit, encode_unit

NUM_REPLAYS = 4
_NOT_COMPUTED = -1


@dataclass
class Coverage:
    """How far gradients are verified. It is equal on all ranks, and lasts across rollbacks.

    Attributes:
        budget: The share of units to recompute.
        compares: What is reproducible enough to be compared.
        verified_step: The last step in which every device passed a check, or None if none has in
            this process.
        full_until: Up to this step, every unit is recomputed.
    """

    budget: float
    compares: Literal["gradients", "losses", "nothing"] = "gradients"
    verified_step: int | None = None
    full_until: int = 0


def check_rounds(seed: int, step: int, rounds_per_step: float) -> int:
    """Return the number of check rounds in a step.

    They are evenly spaced, which bounds the delay until a device is tested.
    """
    phase = stream_seed(seed, 0, 0, "verify") / 2**64
    return math.floor(step * rounds_per_step + phase) - math.floor(
        (step - 1) * rounds_per_step + phase
    )


class Verifier:
    """Verifies the steps of one generation.

    For each pass over a batch, call `begin`, `keep` and `computed` per unit, then `recompute`.

    Args:
        monitor: Receives what is found.
        coverage: Updated in place.
        update: The step's transaction.
        roles: This rank's place among the data-parallel ranks.
        deal: The units of each data-parallel rank.
        padding: Returns a filler unit for a step.
    """

    def __init__(
        self,
        connections: Connections,
        live: LiveState,
        monitor: IntegrityMonitor,
        coverage: Coverage,
        update: Update,
        *,
        roles: Roles,
        deal: Deal,
        padding: Callable[[int], Unit],
    ) -> None:
        self._connections = connections
        self._live = live
        self._monitor = monitor
        self._coverage = coverage
        self._update = update
        self._roles = roles
        self._blocks = deal.units
        self._padding = padding
        self._tap = GradientTap(live.state, update)
        self._most_units = max(map(len, deal.units))
        self._positions: list[int] = []
        self._has_warned = False

    @property
    def is_due(self) -> bool:
        """True if the current pass has check rounds.

        Its gradients must then not be sent during backward.
        """
        return bool(self._positions)

    def begin(self, step: int, turn: int = 0, *, skip: bool = False) -> None:
        """Choose the units to verify in this pass over the batch. With `skip`, choose none."""
        coverage = self._coverage
        state = self._live.state
        self._positions = []
        self._tap.close()
        if (
            skip
            or not coverage.budget
            or coverage.compares == "nothing"
            or self._monitor.corruption is not None
        ):
            return
        budget = 1.0 if step <= coverage.full_until else coverage.budget
        rounds = min(
            check_rounds(state.streams.seed, step, budget * self._most_units), self._most_units
        )
        if not rounds or any(map(is_lazy, state.parameters().values())):
            return
        draw = random.Random(stream_seed(state.streams.seed, step, 0, "verify"))
        self._step = step
        self._turn = turn
        # Each rank recomputes the units at these positions in the block of the rank that is
        # `_offset` places after it.
        self._positions = draw.sample(range(self._most_units), rounds)
        self._offset = draw.randint(1, max(1, self._roles.world_size - 1))
        self._chosen = self._units_of(self._roles.rank)
        self._encoded: dict[int, bytes] = {}
        self._digests: dict[int, int] = {}

    def keep(self, unit: Unit) -> None:
        """Call before one of this rank's units is computed, because the loop may modify
        its data.
        """
        self._tap.close()
        if not self.is_due or unit.unit not in self._chosen or not unit.weight:
            return
        try:
            self._encoded[unit.unit] = encode_unit(unit)
        except TypeError as error:
            self._cannot_send(error)
        else:
            self._tap.open()

    def computed(self, micro: Micro, loss: torch.Tensor | None) -> None:
        """Call after the backward pass of one of this rank's units, while its gradients are in
        place.
        """
        if self._tap.is_open and not micro.is_padding:
            self._digests[micro.unit] = self._result(micro, loss)

    def close(self) -> None:
        """Remove our hooks from the model."""
        self._tap.close()

    def recompute(self) -> Iterator[Micro]:
        """Yield the extra micro-batches of this pass.

        If a collective fails, the step's reduction will fail too.
        """
        if not self.is_due:
            return
        try:
            yield from self._check()
        except ExchangeFailed:
            self._connections.exchange.abandon()
        self._update.start_unit()

    def _check(self) -> Iterator[Micro]:
        rank = self._roles.rank
        size = self._roles.world_size
        degree = self._roles.degree
        own = msgpack.encode(
            [self._encoded.get(unit, b"") for unit in self._chosen] or [b""] * len(self._positions)
        )
        received = msgpack.decode(
            self._send(own, [(rank - self._offset) % size], (rank + self._offset) % size)
        )
        results: list[int] = []
        for data in received:
            yield from self._compute(data, results)
        first = [self._digests.get(unit, _NOT_COMPUTED) for unit in self._chosen] or [
            _NOT_COMPUTED
        ] * len(results)
        # For each rank, the table has the digests of its own units and of those that it has
        # checked. The roll puts each owner's digests beside those of its checker.
        table = self._gather([first, results])
        owned, checked = np.roll(table[:, 0], -self._offset * degree, axis=0), table[:, 1]
        compared = (owned != _NOT_COMPUTED) & (checked != _NOT_COMPUTED)
        differing = np.argwhere(compared & (owned != checked))
        if not len(differing):
            self._coverage.verified_step = (
                self._step if compared.any() else self._coverage.verified_step
            )
        elif not self._monitor.check_live_state():  # corrupt weights would also explain it
            yield from self._replay(int(differing[0, 0]) // degree, int(differing[0, 1]), table)

    def _replay(self, checker: int, position: int, table: NDArray[np.int64]) -> Iterator[Micro]:
        """Have the owner of a disputed unit, its checker and a third rank compute it again, and
        report the verdict.

        Args:
            checker: The checker's data-parallel rank.
            position: The check round in which the digests have differed.
            table: The digests of `_check`, indexed by global rank, by 0 for the owned unit or 1 for
                the checked one, and by round.
        """
        rank = self._roles.rank
        size = self._roles.world_size
        degree = self._roles.degree
        owner = (checker + self._offset) % size
        unit = self._units_of(owner)[position]
        panel = list(dict.fromkeys([owner, checker, *range(min(size, 3))]))[:3]
        data = self._send(
            self._encoded.get(unit, b""),
            panel if rank == owner else [],
            owner if rank in panel else None,
        )
        results: list[int] = []
        for _ in range(NUM_REPLAYS):
            yield from self._compute(data, results)
        replayed, trusts_steady = self._gather(results), self._runs_same_kernels()
        verdicts = []
        for lane in range(degree):  # tensor-parallel ranks hold different parts of the gradient
            by_owner = table[owner * degree + lane, 0, position]
            by_checker = table[checker * degree + lane, 1, position]
            replays = {
                member * degree + lane: replayed[member * degree + lane].tolist()
                for member in panel
            }
            first = {checker * degree + lane: by_checker, owner * degree + lane: by_owner}
            # A single rank is its own checker, so `first` has room for only one result. It gets the
            # one that the replay has not repeated.
            if size == 1 and by_owner == replays[lane][0]:
                first = {lane: by_checker}
            if by_owner != by_checker:
                verdicts.append(judge_replay(first, replays, trusts_steady=trusts_steady))
        self._report(
            verdicts,
            f"unit {unit} gave different {self._coverage.compares} on ranks {owner * degree} and "
            f"{checker * degree}",
        )

    def _runs_same_kernels(self) -> bool:
        """Return True if different kernels are an unlikely cause of a mismatch.

        That is so if a rank's device is known to be faulty. It is also so if the ranks have agreed
        before, and cuDNN's benchmark mode cannot have chosen other kernels since.
        """
        is_known = any(
            self._connections.exchange.share(
                self._monitor.history.device_name() in self._monitor.history.record.evicted, bool
            )
        )
        return is_known or (
            self._coverage.verified_step is not None and not torch.backends.cudnn.benchmark
        )

    def _report(self, verdicts: Sequence[Verdict], reason: str) -> None:
        coverage, step = self._coverage, self._step
        if any(verdict.kind == "irreproducible" for verdict in verdicts):
            coverage.compares = "losses" if coverage.compares == "gradients" else "nothing"
            outlook = (
                "Only losses are compared from now on"
                if coverage.compares == "losses"
                else "No more units are recomputed"
            )
            cause = "Kernels are nondeterministic or depend on the rank, so no device is blamed"
            self._monitor.report_irreproducible(
                step, f"{reason}, and replays disagree too. {cause}. {outlook}"
            )
            return
        ranks = tuple(sorted({rank for verdict in verdicts for rank in verdict.ranks}))
        # If no check has passed in this process, go back by the steps between two checks.
        period = math.ceil(1 / (coverage.budget * self._most_units))
        verified_step = step - period if coverage.verified_step is None else coverage.verified_step
        corruption = Corruption(
            step=step,
            kind="gradient",
            reason=reason,
            verified_step=max(0, min(verified_step, step - 1)),
            ranks=ranks,
            evidence="replay" if ranks else "none",
            persistent=any(verdict.kind != "transient" for verdict in verdicts),
        )
        self._monitor.schedule_rollback(corruption)

    def _compute(self, data: bytes, results: list[int]) -> Iterator[Micro]:
        """Yield one micro-batch whose gradients are discarded, and append their digest to
        `results`. Empty `data` means padding.
        """
        unit = None
        results.append(_NOT_COMPUTED)
        try:
            unit = decode_unit(data, self._live.device) if data else None
        except TypeError as error:
            self._cannot_send(error)
        is_padding = unit is None
        if unit is None and self._tap.is_collective:
            unit = self._padding(self._step)
        if unit is None:
            return

        def backward(micro: Micro, loss: torch.Tensor | None) -> None:
            failpoint("step.backward")
            self._tap.backward(loss, micro.weight, len(micro.ids))
            results[-1] = _NOT_COMPUTED if is_padding else self._result(micro, loss)

        self._connections.watchdog.heartbeat.mark(Phase.UNIT, unit.unit)
        self._update.start_unit()
        self._tap.open(discard=True)
        self._live.state.streams.enter(unit.step, unit.unit, self._turn)
        yield Micro(
            unit,
            backward,
            is_collective=self._live.state.is_sharded,
            is_padding=is_padding,
            is_check=True,
        )
        self._live.state.streams.leave()
        self._tap.close()

    def _result(self, micro: Micro, loss: torch.Tensor | None) -> int:
        digest = self._tap.read(loss, loss_only=self._coverage.compares == "losses")
        self._tap.close()
        return digest if micro.weight else _NOT_COMPUTED

    def _units_of(self, rank: int) -> list[int]:
        block = self._blocks[rank]
        return [block[position % len(block)] for position in self._positions] if block else []

    def _send(self, data: bytes, targets: Sequence[int], source: int | None) -> bytes:
        """Send `data` to some data-parallel ranks, and return what `source` has sent.

        Call on all ranks.
        """
        world = self._connections.exchange
        exchange, ranks = world.part(self._roles.members(world.rank)), range(self._roles.world_size)
        self._connections.watchdog.heartbeat.mark(Phase.COLLECTIVE)
        sizes = exchange.gather_rows(np.array(len(data)))
        frames = torch.from_numpy(
            np.tile(np.frombuffer(bytearray(data), np.uint8), len(targets))
        ).to(exchange.device)
        sent = [len(data) * (rank in targets) for rank in ranks]
        received = [int(sizes[rank]) * (rank == source) for rank in ranks]
        out = exchange.scatter(frames, sent, received)
        exchange.confirm()
        return out.cpu().numpy().tobytes()

    def _gather(self, values: Sequence[Any]) -> NDArray[np.int64]:
        self._connections.watchdog.heartbeat.mark(Phase.COLLECTIVE)
        return self._connections.exchange.gather_rows(np.array(values, np.int64))

    def _cannot_send(self, error: TypeError) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._monitor.report_irreproducible(
                self._step,
                f"gradients are not verified: {error}. Use tensors, arrays and plain containers",
            )
