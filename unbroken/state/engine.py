"""The interface of a library that keeps shards of its own, as DeepSpeed and Megatron-LM do.

An engine replaces the views through which `TrainingState` reads and fills the optimizer and, if it
divides the model too, the weights. It gathers nothing. Its `state_dict` is saved under /extras, and
loaded after the weights and the optimizer.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from unbroken.core.tensors.boxes import Box
from unbroken.state.flatten import Item
from unbroken.state.model_state import ModelState
from unbroken.state.optimizer_state import OptimizerState
from unbroken.state.rebuild import Pieces

MASTER = "master"
"""The name of a weight's copy in higher precision, beside its moments."""


class Engine(ABC):
    """A view of a live engine.

    The defaults are those of an engine that shards only over data-parallel ranks.

    Attributes:
        divides_model: The ranks hold different parts of the model, and the engine says which of
            them are replicas.
        ranks_per_batch: How many ranks compute each batch together.
        optimizers: The torch optimizers inside it that the loop's objects do not include.
    """

    divides_model = False
    ranks_per_batch = 1
    optimizers: Sequence[torch.optim.Optimizer] = ()

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return the small state that is equal on all ranks, such as counters and the
        loss scale.
        """

    @abstractmethod
    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore what `state_dict` returned, and refresh whatever the engine derives from the
        restored tensors.
        """

    @abstractmethod
    def optimizer_state(
        self, key: str, parameters: Mapping[str, torch.Tensor]
    ) -> OptimizerState | None:
        """Return the view of its masters and moments, or None if its torch optimizer updates the
        parameters themselves.
        """

    @abstractmethod
    def ranges(self) -> Iterator[tuple[torch.Tensor, Box, int]]:
        """Yield each flattened tensor among the `owners` of the `optimizer_state` view, with this
        rank's range of it and the number of elements of the whole.
        """

    @property
    def has_whole_weights(self) -> bool:
        """Whether every rank stores each weight whole."""
        return not self.divides_model

    def model_state(self, device: torch.device) -> ModelState | None:
        """Return the view of the weights, or None if they are read from the modules."""
        return None

    def masters(self, optimizer: Optimizer, group: int) -> list[torch.Tensor]:
        """Return the tensors for which a parameter group will create moments, if the group does not
        list them.
        """
        return []

    def unflattened_shape(self, parameter: torch.Tensor) -> tuple[int, ...] | None:
        """Return a parameter's shape if it is read from the modules, and its value or its optimizer
        state is stored flattened.
        """
        return None

    def gradient_norm(self) -> torch.Tensor | float | None:
        """Return the norm that the last step has computed before clipping, if any.

        Must not wait for the device.
        """
        return None

    def replica_name(self) -> str:
        """Return a name that is equal on the ranks that hold the same large state, or "" if no
        other rank does.
        """
        return ""

    def wants(self, pointer: str) -> bool:
        """Return False for a stored piece that only other ranks hold."""
        return True

    def to_stored(self, items: list[Item]) -> list[Item]:
        """Leave out items that would differ between ranks, such as a list of this rank's names."""
        return items

    def to_local(self, pieces: Pieces) -> Pieces:
        """Invert `to_stored`."""
        return pieces
