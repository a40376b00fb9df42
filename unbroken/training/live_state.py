"""Read the script's live objects as the pieces that a snapshot holds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
import torch
from torch import nn

from unbroken.core.order.ledger import SKIPS
from unbroken.core.protocol.messages import Plan
from unbroken.data.source import Source
from unbroken.state import environment as facts
from unbroken.state import peft_adapters, pointers, sharded
from unbroken.state.training_state import TrainingState
from unbroken.state.tree import Item, flatten
from unbroken.state.walks import unchanging
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.config import RunConfig
from unbroken.training.differences.comparison import Differences
from unbroken.training.once import Once
from unbroken.training.progress import Counters


class LiveState:
    """The live objects of one rank that a snapshot saves. The loop's driver creates this object.

    A snapshot holds their `pieces`, and `facts` about the job, such as library versions.

    Attributes:
        state: The models, optimizers, random generators and extras.
        source: The data, with its position.
        done: The keys that `run.once` has used.
        differences: Which pieces differ between ranks on purpose.
    """

    def __init__(self, state: TrainingState, source: Source, device: torch.device) -> None:
        self.state = state
        self.source = source
        self.device = device
        self.done = Once()
        self.differences = Differences(state)
        self._sheet: dict[str, Any] = {}
        """The facts by pointer, in the form that `fact_items` takes."""
        self._first_kernels: dict[str, Any] = {}
        self._flattened: tuple[object, list[Item]] | None = None

    @unchanging()
    def stored_pieces(self, counters: Counters, *, cautious: bool = False) -> list[Item]:
        """Return everything that a snapshot holds.

        With `cautious`, pieces that may have begun to differ between ranks are saved per rank too.
        Raises TypeError for a value that cannot be stored.
        """
        items = [*self.pieces(counters), *self.facts()]
        return self.differences.as_stored(items, cautious=cautious)

    def pieces(self, counters: Counters) -> list[Item]:
        """Return the current value of every piece that a resume restores."""
        return [
            *self.state.collect(self._position(counters), counters.as_dict(), self.source.state()),
            *self.done.pieces(),
        ]

    def loop_pieces(self, counters: Counters) -> list[Item]:
        """Return those of `pieces` that belong to no model or optimizer, such as a scheduler's."""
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
        held = self.state.parts.held
        # A restart compares before it restores, so it must find the set-up's values of these.
        restored = held.saved_switches() if held else ()
        first = {name: self._first_kernels.get(name) for name in restored}
        kernels, structure, naming = current = (
            facts.kernel_settings(self.device) | first,
            self.state.structure(),
            self.state.naming(),
        )
        if self._flattened is None or self._flattened[0] != current:
            self._sheet["/environment"][0]["kernels"] = kernels
            self._sheet["/model/structure"] = (structure, *self._sheet["/model/structure"][1:])
            self._sheet["/naming"] = (naming, *self._sheet["/naming"][1:])
            self._flattened = current, fact_items(self._sheet)
        return self.state.as_stored(list(self._flattened[1]))

    def record_facts(
        self, plan: Plan, exchange: Exchange, config: RunConfig, parallelism: dict[str, str]
    ) -> None:
        """Collect the metadata that `facts` returns during the generation of `plan`."""
        self._first_kernels = facts.kernel_settings(self.device)
        environment = {
            "versions": facts.versions(self.device),
            "kernels": self._first_kernels,
            "variables": facts.variables(),
        }
        topology = facts.topology(exchange.rank, exchange.world_size, plan.generation)
        parts = self.state.parts
        adapters = "" if parts.stages else peft_adapters.record(parts.models)
        # As a tree, this would add five pieces for each parameter.
        layout = msgspec.json.encode(
            {pointers.token(name): form for name, form in self.state.layout().items()}
        ).decode()
        self._flattened = None
        self._sheet = {
            "/model/structure": (self.state.structure(), "compared", "logical", "framework"),
            "/model/parallel": (parallelism, "compared", "logical", "framework"),
            "/environment": (environment, "compared", "rank", "hardware"),
            "/options": (plan.options, "recorded", "logical", "scheduling"),
            SKIPS: (self.source.recorded(), "recorded", "logical", "scheduling"),
            "/hardware": (facts.hardware(self.device), "recorded", "rank", "hardware"),
            "/topology": (topology, "recorded", "rank", "scheduling"),
            "/layout": (layout, "recorded", "logical", "scheduling"),
            "/naming": (self.state.naming(), "recorded", "logical", "framework"),
            "/anomalies": (config.anomalies.as_facts(), "compared", "logical", "scheduling"),
            peft_adapters.POINTER: (adapters, "recorded", "logical", "framework"),
        }
        for optional in ("/model/parallel", SKIPS, peft_adapters.POINTER):
            if not self._sheet[optional][0]:
                del self._sheet[optional]


def fact_items(facts: Mapping[str, Any]) -> list[Item]:
    """Return the pieces for `{pointer: (value, role, scope, layer)}`, marked as read at the start.

    The role is "compared" if a resume compares the value with its own, and otherwise "recorded".
    The scope is "logical" for a value of the whole job, and "rank" for one rank's own.
    The layer is the stored field of that name: "hardware", "framework" or "scheduling".
    """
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
