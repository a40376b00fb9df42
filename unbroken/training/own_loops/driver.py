"""Answer a `Session`'s questions about a script's or trainer's loop, while it opens the run.

The session asks which options a new run stores, and how a resume follows another *batch split*,
such as 4 ranks with 16 samples each after 8 ranks with 8. The stored options call such a loop
"foreign".
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from msgspec import structs
from torch.nn.parallel import DistributedDataParallel

from unbroken.core.journal.records import FIRST_STEP
from unbroken.core.order.scaling import RULES
from unbroken.core.protocol.messages import Plan
from unbroken.core.readable.amounts import counted
from unbroken.data.kept_batch import KEPT_BATCH
from unbroken.data.split import SplitChange, split_of, with_split
from unbroken.same_training.settings import BATCH_FACTORS
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.launches.relaunch import JobComparison, JobFacts
from unbroken.training.own_loops.batch_digest import DIGEST_ELEMENTS
from unbroken.training.own_loops.ddp_buckets import can_replay
from unbroken.training.own_loops.own_data import OwnLoopData
from unbroken.training.own_loops.patience import has_more_patience
from unbroken.training.own_loops.resized_streams import broadcast_state
from unbroken.training.own_loops.step_report import MAX_GATHERED_RANKS
from unbroken.training.own_loops.upgrade import require_same_search
from unbroken.training.recomputed import PartedDigest
from unbroken.training.session.driver import Driver, Position, Scaling
from unbroken.training.session.generation import Generation
from unbroken.training.settings import RunSettings

LOOP_VERSION = 3
"""Recorded when a run is created. See `upgrade` for the earlier versions."""


@dataclass(kw_only=True)
class OwnLoopDriver(Driver):
    """The `Driver` that `OwnLoop` gives to its session.

    The loop divides its steps and reduces its gradients itself, so any device mesh is accepted.
    """

    is_followed = True

    data: OwnLoopData

    @property
    def reducers(self) -> tuple[DistributedDataParallel, ...]:
        return self.data.reducers

    @property
    def max_steps(self) -> int | None:
        return self.data.max_steps

    @property
    def origin(self) -> dict[str, Any]:
        return self.data.origin

    def adopt(self, settings: RunSettings, plan: Plan, world_size: int) -> RunSettings:
        if plan.options["units"] % world_size:
            raise ValueError(
                f"the launcher has started {world_size} processes, but the script trains as a "
                "single one. Call torch.distributed.init_process_group before the run is opened, "
                "or start one process"
            )
        return dataclasses.replace(settings, num_units=plan.options["units"])

    def parallelism(self, exchange: Exchange) -> dict[str, str]:
        placements = {parameter["placement"] for parameter in self.live.state.layout().values()}
        placements.discard("replicated")
        return {"placements": "; ".join(sorted(placements))} if placements else {}

    def digest_parts(self, generation: Generation) -> list[str] | None:
        if not self.data.is_state_guessed:
            return None
        return str(generation.loader_state.get(PartedDigest.NAMES, "")).splitlines()

    def _agree_on_length(self, exchange: Exchange) -> None:
        """If each rank has a dataset of its own length, describe the data by the total, so that all
        ranks describe it alike.
        """
        lengths = exchange.share(
            (self.data.given.get("num_samples", -1), self.data.given.get("batches", -1)),
            tuple[int, int],
        )
        samples, batches = zip(*lengths, strict=True)
        if len(set(samples)) > 1:
            common = {"num_samples": sum(samples), "batches": max(batches)}
            self.data.given = {
                name: common.get(name, value) for name, value in self.data.given.items()
            }

    def new_options(self, settings: RunSettings, exchange: Exchange) -> dict[str, Any]:
        """Return the options to store. `batch_scaling` is left out: each launch may choose it."""
        self._agree_on_length(exchange)
        world_size = exchange.world_size
        options: dict[str, Any] = {
            "units": self.data.per_step,
            "threads": settings.config.threads or torch.get_num_threads(),
            "loop": "foreign",
            "gathered_ranks": MAX_GATHERED_RANKS,
            "digest_elements": DIGEST_ELEMENTS,
            "loop_version": LOOP_VERSION,
        }
        if moves_buckets(
            tuple(model for model in self.reducers if not can_replay(model)), world_size
        ):
            options["buckets"] = "moving"
        if self.data.origin:
            options["started_from"] = self.data.origin
        if self.data.first_step:
            options[FIRST_STEP] = self.data.first_step
        if self.data.kept_batch is not None:
            options[KEPT_BATCH] = structs.asdict(self.data.kept_batch.plan)
        return options

    def contradictions(self, settings: RunSettings, plan: Plan, world_size: int) -> list[str]:
        """Return no contradictions. Raises Refused for an old `--loops` run (`upgrade.py`)."""
        if plan.options.get("loop") == "foreign":
            require_same_search(settings.directory, plan.options, self.data.facts())
        return []

    def accept(self, plan: Plan) -> Plan:
        """Return the plan as if the run had today's batch split and number of processes.

        `convert_position` reports a change.
        """
        if plan.options.get("loop") != "foreign":
            return plan
        if KEPT_BATCH not in plan.options:
            self.data.kept_batch = None
        created = plan.options["data"]
        now = self.data.facts()
        data = with_split(created, now)
        was_single = created.get("world_size") == 1
        is_single = now.get("world_size") == 1
        if "sampler_seed" in now and was_single != is_single:
            # Lightning adds a seeded sampler only for several processes.
            data["sampler_seed"] = now["sampler_seed"]
        self.data.is_resplit = data != created
        return structs.replace(
            plan,
            stored_world_size=0,
            options=plan.options | {"data": data, "units": self.data.per_step},
        )

    def describe_job(self) -> JobFacts:
        hyperparameters = {} if self.data.job is None else dict(self.data.job.hyperparameters)
        # On another number of ranks, the batch is converted or warned about.
        for name in BATCH_FACTORS:
            if name in self.data.given:
                ranks = counted(self.data.given.get("world_size", 1), "rank")
                hyperparameters[f"{name} on {ranks}"] = str(self.data.given[name])
        return JobFacts(
            hyperparameters=hyperparameters,
            start="" if self.data.job is None else self.data.job.digest,
            sampled_start="" if self.data.job is None else self.data.job.sampled_digest,
            max_steps=self.max_steps,
        )

    def compare_job(
        self, plan: Plan, saved: Mapping[str, Any], exchange: Exchange
    ) -> JobComparison:
        """Return how this launch's initial weights and data differ from the run's."""
        is_extended = has_more_patience(self.data.early_stopping, saved, exchange)
        self.data.has_more_patience = is_extended
        if self.data.job is None:
            return JobComparison(is_extended=is_extended)
        change = self._change(plan, saved, exchange)
        differences = self.data.job.compare(saved.get("job", b""), plan.step, change, exchange)
        return JobComparison(differences, self.data.job.may_refuse, is_extended)

    def convert_position(
        self,
        settings: RunSettings,
        plan: Plan,
        saved: dict[str, Any],
        exchange: Exchange,
        *,
        is_automatic: bool,
    ) -> Position:
        # The new ranks have no position of their own.
        if exchange.world_size > plan.stored_world_size:
            of_rank_0 = broadcast_state(saved, exchange)
            if exchange.rank >= plan.stored_world_size:
                saved = of_rank_0
        self.data.is_resplit |= "split" in saved
        change = self._change(plan, saved, exchange)
        if split_of(change.before) == split_of(change.now):
            return Position(saved, None, self._scaling(settings, plan, exchange.world_size))
        change = dataclasses.replace(change, is_automatic=is_automatic)
        converted = self.data.resplit(saved, change) if self.data.resplit else None
        change = dataclasses.replace(change, converted=converted)
        return Position(saved, change, self._scaling(settings, plan, exchange.world_size))

    def _change(self, plan: Plan, saved: Mapping[str, Any], exchange: Exchange) -> SplitChange:
        """Return the saved batch split and today's, which may be equal. Call on all ranks."""
        created = plan.options["data"]
        before = with_split(created, saved.get("split", created))
        before["world_size"] = plan.stored_world_size
        now = self.data.facts() | {"world_size": exchange.world_size}
        if self.data.loader_change is not None and plan.stored_world_size == exchange.world_size:
            own = self.data.loader_change(saved)
            sides = None if own is None else (dict(own.before), dict(own.now))
            # All ranks must see a change, even if the data of only one rank has another length.
            of_ranks = exchange.share(sides, tuple[dict[str, int], dict[str, int]] | None)
            if sides := sides or next(filter(None, of_ranks), None):
                before, now = before | sides[0], now | sides[1]
        return SplitChange(before, now)

    def _scaling(self, settings: RunSettings, plan: Plan, world_size: int) -> Scaling | None:
        """Return the learning rate's factor for a changed global batch, by `batch_scaling`."""
        rule = settings.config.batch_scaling
        if rule not in RULES:
            return None
        now = self.data.facts() | {"world_size": world_size}
        ratio = SplitChange({"world_size": world_size} | plan.options["data"], now).step_ratio
        factor = RULES[rule](ratio)
        text = (
            f"the global batch is {ratio:.3g} times the first, and the learning rate "
            f"{factor:.4g} times the script's (batch_scaling={rule!r})"
        )
        return Scaling(factor, () if ratio == 1 else (text,))


def moves_buckets(wrapped: tuple[Any, ...], world_size: int) -> bool:
    """Return True if DDP rebuilds its buckets, which changes the order of additions on three or
    more ranks.
    """
    return world_size > 2 and any(
        isinstance(m, DistributedDataParallel) and not m.find_unused_parameters for m in wrapped
    )
