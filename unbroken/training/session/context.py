"""What all parts of a session share: the run's options, the live objects, and the connections to
the ranks, agent and launcher.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import torch
from torch import nn

from unbroken.agent.client import AgentClient
from unbroken.core.messages import Plan, Status, StatusReply
from unbroken.core.once import check_key
from unbroken.core.optional_part import OptionalPart
from unbroken.core.order.ledger import SKIPS
from unbroken.core.policy_options import PolicyOptions, policy_in_force
from unbroken.core.ports import Clock
from unbroken.data.loader import Source
from unbroken.health.doctor.capacity import Capacity
from unbroken.state import environment as facts
from unbroken.state import sharded
from unbroken.state.training_state import TrainingState
from unbroken.state.tree import Item, flatten
from unbroken.store.heads import Head
from unbroken.store.tiers.choose import identity_of
from unbroken.training.bad_steps import BadSteps
from unbroken.training.collectives.exchange import Exchange, is_world_untouched, join_world
from unbroken.training.collectives.rounds import launch_round
from unbroken.training.collectives.together import on_rank_0
from unbroken.training.config import RunConfig
from unbroken.training.differences.comparison import Differences
from unbroken.training.external_source import ExternalSource
from unbroken.training.internal_faults import is_own_fault
from unbroken.training.progress import Counters
from unbroken.training.recovery.attempts import attempt
from unbroken.training.recovery.going_back import choose_head, current_head, on_branch
from unbroken.training.recovery.moved_folder import agree_on_folder
from unbroken.training.recovery.nodes import Nodes
from unbroken.training.recovery.once import Once
from unbroken.training.recovery.watchdog_client import WatchdogClient
from unbroken.training.run_loop.step.clipping import TORCH_NORM
from unbroken.training.run_loop.step.roles import roles_of
from unbroken.training.run_loop.step.sharded import max_shards
from unbroken.training.stream_probe import stream_probe
from unbroken.worker.exitcode import use_exit_codes
from unbroken.worker.link import LauncherLink, launcher_link

_openings: Counter[int] = Counter()
"""How many runs this process has opened, by the launcher's attempt."""


@dataclass
class RunContext:
    """Lives as long as the session.

    A recovery replaces `exchange`, `nodes` and `link` one by one, so that a failed one can close
    them.

    Attributes:
        moments: When each phase of the newest recovery ended.
        num_units, clip_version, stored_interleave, lr_factor: Taken from the options that the run
            was created with.
        saving, recording: The parts of a boundary that use no collective, so that one rank may turn
            them off alone.
        room: The free disk space at the first start, on rank 0.
    """

    directory: str
    config: RunConfig
    state: TrainingState
    source: Source
    device: torch.device
    clock: Clock
    moments: dict[str, float] = field(default_factory=dict)
    policy: PolicyOptions = field(default_factory=policy_in_force)
    num_units: int = 0
    clip_version: int = TORCH_NORM
    stored_interleave: int = 0
    lr_factor: float = 1.0
    done: Once = field(default_factory=Once)
    room: Capacity | None = None
    has_logged_settings: bool = False
    _link: AgentClient | None = None
    _head: Head | None = None
    _owns_world: bool = False
    _sheet: dict[str, Any] = field(default_factory=dict)
    _flattened: tuple[object, list[Item]] | None = None

    def __post_init__(self) -> None:
        if self.config.trial is not None:
            self.directory = self.config.trial.directory
        self.use_group(Exchange(self.device, self.config.collective_timeout))
        self.watchdog = WatchdogClient(
            self.config.hang_timeout, self.clock, probe=stream_probe(self.device)
        )
        self.differences = Differences(self.state)
        self.saving = OptionalPart("saving", is_own=is_own_fault)
        self.recording = OptionalPart("the recording of metrics and timings", is_own=is_own_fault)

    @property
    def is_followed(self) -> bool:
        """True if an external loop divides the work and reduces the gradients."""
        return isinstance(self.source, ExternalSource)

    @cached_property
    def run_key(self) -> str:
        """Identifies the run within this process, by the name under which the script has
        opened it.
        """
        return f"{identity_of(self.directory)}@{self.config.lineage}"

    @property
    def compares_replicas(self) -> bool:
        """True if the ranks compare their snapshots, and roll back if they differ."""
        return self.exchange.world_size > 1 and self.config.verify is not None

    @property
    def link(self) -> AgentClient:
        """The newest connection to this node's agent, which may be closed."""
        assert self._link is not None
        return self._link

    @link.setter
    def link(self, link: AgentClient) -> None:
        self._link = link

    @cached_property
    def launcher(self) -> LauncherLink:
        """The connection to the launcher. A hot standby makes it only once it is a worker."""
        return launcher_link()

    @cached_property
    def bad_steps(self) -> BadSteps:
        """The steps that have failed or are left out.

        Use it only once the ranks have agreed on the run folder.
        """
        return BadSteps(self.directory, self.config)

    def connect_ranks(self) -> None:
        """Meet all ranks of the launch in a new process group, and agree on the run folder."""
        self._owns_world |= join_world(self.device, self.config.collective_timeout)
        use_exit_codes()
        self.exchange = Exchange(
            self.device, self.config.collective_timeout, is_light=self.is_followed
        )
        # Several runs in one process, as in a notebook, must not meet each other's addresses in the
        # store.
        number = _openings[attempt()]
        _openings[attempt()] += 1
        self.exchange.connect(f"start/{launch_round()}/{number}")
        self.directory = agree_on_folder(self.directory, self.exchange)
        head = on_rank_0(
            self.exchange, lambda: self._head or choose_head(self.directory, self.config)
        )
        self.use_branch(self.exchange.share(head or Head(), Head)[0])
        self.use_group(self.exchange)

    def use_branch(self, head: Head | None = None) -> None:
        """Train this branch, or else the one that the running job has chosen.

        Only the first call has an effect.
        """
        if self._head is None:
            self._head = head or current_head(self.directory, self.config)
            self.directory, self.config = on_branch(self.directory, self.config, self._head)

    def use_group(self, exchange: Exchange) -> None:
        """Use this process group from now on."""
        self.exchange = exchange
        self.nodes = Nodes(exchange, self.directory, self.config.lineage, self.clock)

    def close_link(self) -> AgentClient | None:
        """Disconnect from the agent. Returns the closed link, or None if there has been none."""
        if self._link is not None:
            self._link.close()
        return self._link

    def close(self) -> None:
        """Close any connections to the agent and the other ranks."""
        self.watchdog.stop()
        self.close_link()
        self.exchange.abandon()

    def leave(self, error: BaseException) -> None:
        """Report that this rank is exiting with an error, and fail the collectives in which peers
        wait for it.
        """
        # First, because the launcher may end this process as soon as a peer fails.
        self.bad_steps.failed(error)
        self.link.leave(error)
        self.exchange.abandon()
        if self.policy.continues:
            self.link.close()  # the agent admits the survivors' new ranks only then

    def can_stay(self) -> bool:
        """Return True if this process can keep running while another rank is replaced.

        Under the barrier policy it cannot if the script opens several runs or has run its own
        collectives, which the new process would repeat alone and hang in.
        """
        if self.policy.continues:
            return True
        can_meet = self.config.reduce == "ordered" and self._owns_world and is_world_untouched()
        return self.launcher.is_connected and set(_openings.values()) == {1} and can_meet

    def phase(self) -> str:
        """What the agent does: "idle" or "draining"."""
        return self.link.ask(Status(), StatusReply)[0].phase

    def once(self, key: str) -> bool:
        """Return True on rank 0 if the run has not used this key before."""
        check_key(key)
        if self.policy.continues:  # any rank may become rank 0, so all keep the keys
            return self.done.first(key) and self.exchange.rank == 0
        # Replays repeat no side effects.
        return self.exchange.rank == 0 and self.done.first(key) and self.config.replay is None

    def interleave(self, data_ranks: int) -> int:
        """Return how many ranks deal units round-robin (see `blocks`).

        Where a unit's data depends on its rank, the run keeps its deal.
        """
        if self.source.grade == "exact" or (
            self.source.grade == "order-only" and self.stored_interleave
        ):
            return max_shards(self.state)
        return math.gcd(self.stored_interleave or 1, data_ranks)

    def pieces(self, counters: Counters) -> list[Item]:
        """Return the current value of every piece that a resume restores."""
        return [
            *self.state.collect(self._position(counters), counters.as_dict(), self.source.state()),
            *self.done.pieces(),
        ]

    def loop_pieces(self, counters: Counters) -> list[Item]:
        """Return those of `pieces` that belong to no model or optimizer.

        See `TrainingState.loop_items`.
        """
        return [
            *self.state.loop_items(
                self._position(counters), counters.as_dict(), self.source.state()
            ),
            *self.done.pieces(),
        ]

    def _position(self, counters: Counters) -> dict[str, int]:
        return {
            "step": counters.step,
            "consumed_samples": counters.samples,
            "seed": self.state.streams.seed,
        }

    def facts(self) -> list[Item]:
        """Return the metadata pieces, refreshed because settings can change mid-run.

        Costs 20 us, plus 5 us per module.
        """
        kernels, structure, naming = current = (
            facts.kernel_settings(self.device),
            self.state.structure(),
            self.state.naming(),
        )
        if self._flattened is None or self._flattened[0] != current:
            self._sheet["/environment"][0]["kernels"] = kernels
            self._sheet["/model/structure"] = (structure, *self._sheet["/model/structure"][1:])
            self._sheet["/naming"] = (naming, *self._sheet["/naming"][1:])
            self._flattened = current, fact_items(self._sheet)
        return self.state.as_stored(list(self._flattened[1]))

    def record_facts(self, plan: Plan) -> None:
        """Collect the metadata that `facts` returns during the generation of `plan`."""
        environment_facts = {
            "versions": facts.versions(self.device),
            "kernels": facts.kernel_settings(self.device),
            "variables": facts.variables(),
        }
        topology = facts.topology(self.exchange.rank, self.exchange.world_size, plan.generation)
        self._flattened = None
        self._sheet = {
            "/model/structure": (self.state.structure(), "compared", "logical", "framework"),
            **(
                {"/model/parallel": (split, "compared", "logical", "framework")}
                if (split := self._parallelism())
                else {}
            ),
            "/environment": (environment_facts, "compared", "rank", "hardware"),
            "/options": (plan.options, "recorded", "logical", "scheduling"),
            **(
                {SKIPS: (self.source.recorded(), "recorded", "logical", "scheduling")}
                if self.source.recorded()
                else {}
            ),
            "/hardware": (facts.hardware(self.device), "recorded", "rank", "hardware"),
            "/topology": (topology, "recorded", "rank", "scheduling"),
            "/layout": (self.state.layout(), "recorded", "logical", "scheduling"),
            "/naming": (self.state.naming(), "recorded", "logical", "framework"),
            "/anomalies": (self.config.anomalies.as_facts(), "compared", "logical", "scheduling"),
        }

    def _parallelism(self) -> dict[str, str]:
        """Return the aspects of the parallel layout that affect the bits.

        A restart compares them.
        """
        if not self.is_followed:
            return self.state.split(roles_of(self.state, self.exchange).degree)
        placements = {parameter["placement"] for parameter in self.state.layout().values()} - {
            "replicated"
        }
        return {"placements": "; ".join(sorted(placements))} if placements else {}


def fact_items(facts: Mapping[str, Any]) -> list[Item]:
    """Pieces for `{pointer: (value, role, scope, layer)}`: captured once, at the start."""
    items: list[Item] = []
    for pointer, (value, role, scope, layer) in facts.items():
        items += flatten(
            value,
            pointer,
            role=role,
            scope=scope,
            layer=layer,
            kind=pointer.strip("/").split("/")[0],
            captured="start",
        )
    return items


def device_of(models: Mapping[str, nn.Module]) -> torch.device:
    """Return the device that computes: that of the parameters, unless FSDP offloads them.

    Raises TypeError if a model is not a module, and ValueError if there are no parameters.
    """
    for model in models.values():
        if not isinstance(model, nn.Module):
            raise TypeError(
                f"model= got {model!r:.100}: pass a torch.nn.Module (compiling a compiled model "
                "gives a plain function)"
            )
    for model in models.values():
        for parameter in model.parameters():
            return sharded.compute_device(models) or parameter.device
    raise ValueError(
        "model has no parameters: pass the module whose parameters the optimizer holds"
    )
