"""Initialize lazy modules to the same values on all ranks, whichever unit reaches them first.

An `nn.LazyLinear` draws its weights in its first forward pass. Each unit (micro-batch) has its own
random stream, so each rank would otherwise draw other weights.
"""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from unbroken.core.order.streams import stream_seed
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state.rng import seed_torch
from unbroken.state.training_state import TrainingState
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.run_loop.step.live_buffers import LiveBuffers, Packed


class LazyModules:
    """Seeds the initialization of each lazy module from the run's seed and the module's name.

    Attributes:
        pending: The tensors that were uninitialized at the beginning of the step. The names are the
            same on all ranks.
    """

    def __init__(self, state: TrainingState, buffers: LiveBuffers) -> None:
        self._streams = state.streams
        self._buffers = buffers
        self._modules = state.models.lazy_modules()
        self._patches = ExitStack()
        self.pending: dict[str, Any] = {}
        for name, module in self._modules.items():
            initialize = partial(self._initialize, name, module)
            self._patches.enter_context(
                Patch(declared.LAZY_SEEDS, module, initialize_parameters=initialize)
            )
            self.pending |= {
                f"{name}.{key}": tensor
                for key, tensor in (module._parameters | module._buffers).items()
                if is_lazy(tensor)
            }

    @torch.no_grad()
    def share(self, exchange: Exchange) -> None:
        """Send newly initialized tensors to the ranks whose units did not reach them.

        Call on all ranks.
        """
        ready = exchange.share(
            [name for name, tensor in self.pending.items() if not is_lazy(tensor)], set[str]
        )
        # The lowest rank that has a tensor sends it, unless all ranks have it.
        first_here = ready[exchange.rank].difference(*ready[: exchange.rank]) - set.intersection(
            *ready
        )
        for values in exchange.share(
            {name: Packed.of(self.pending[name]) for name in first_here}, dict[str, Packed]
        ):
            for name, value in values.items():
                if is_lazy(self.pending[name]):
                    self.pending[name].materialize(value.shape)
                    self.pending[name].copy_(value.tensor())

    def finish_step(self) -> None:
        """Forget the tensors that all ranks now have."""
        self.pending = {name: tensor for name, tensor in self.pending.items() if is_lazy(tensor)}
        if not self.pending:
            self.close()

    def close(self) -> None:
        """Restore the modules' own initialization. Idempotent."""
        self._patches.close()
        self._modules.clear()

    def _initialize(self, name: str, module: Any, /, *args: Any, **kwargs: Any) -> None:
        with self._streams.aside():
            seed_torch(stream_seed(self._streams.seed, 0, 0, f"lazy/{name}"), self._streams.device)
            type(module).initialize_parameters(module, *args, **kwargs)
        self._buffers.track(module)
