"""What `follow` returns if a changed library rules out a run: the plain loop, with its methods."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from unbroken.core.errors import SaveFailed
from unbroken.worker.attach.wrapping import process_rank


class UnprotectedRun:
    """Has the members of `FollowedRun` and `AcceleratedRun`, and saves nothing.

    Args:
        live: The job's objects, as from `live_objects`.
        is_update: Tells whether a batch has completed an update. By default the optimizers do.
    """

    def __init__(
        self, live: list[Any], loader: Any, is_update: Callable[[], bool] | None = None
    ) -> None:
        self.completed = self.epoch = self.batch_index = 0
        self._loader = loader
        self._layers = [one for one in live if isinstance(one, torch.nn.Module)]
        self._is_update = is_update
        self._loss: Any = math.nan
        self._keys: set[str] = set()
        self._has_stepped = False
        optimizers = [one for one in live if isinstance(one, torch.optim.Optimizer)]
        self._hooks = [
            one.register_step_post_hook(self._stepped) for one in optimizers if is_update is None
        ]

    @property
    def loss(self) -> float:
        """This rank's last loss."""
        return float(self._loss)

    def epochs(self, num: int) -> Iterator[int]:
        for epoch in range(num):
            self.epoch = epoch
            yield epoch

    def batches(self) -> Iterator[Any]:
        for index, batch in enumerate(self._loader):
            self.batch_index = index
            yield batch

    def steps(self, num: int) -> Iterator[int]:
        yield from range(num)

    def step(self, loss: Any = None, *, updated: bool | None = None) -> bool:
        if loss is not None:
            self._loss = loss.detach().float().mean() if torch.is_tensor(loss) else loss
        if updated is None and self._is_update is not None:
            updated = self._is_update()
        elif updated is None:
            updated = self._has_stepped or not self._hooks
        self._has_stepped = False
        self.completed += 1 if updated else 0
        return updated

    def log(self, metrics: Mapping[str, Any] | None = None, /, **more: Any) -> None:
        """There is no journal."""

    def save(self, *, milestone: bool = False, wait: bool = False) -> None:
        """Raises SaveFailed with `wait`, because the script then relies on the checkpoint."""
        if wait:
            raise SaveFailed("the job trains without a run, so nothing can be saved")

    @contextlib.contextmanager
    def eval(self) -> Iterator[None]:
        modes = [layer.training for layer in self._layers]
        for layer in self._layers:
            layer.training = False
        try:
            with torch.no_grad():
                yield
        finally:
            for layer, is_training in zip(self._layers, modes, strict=True):
                layer.training = is_training

    def once(self, key: str) -> bool:
        is_new = key not in self._keys
        self._keys.add(key)
        return is_new and process_rank() == 0

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _stepped(self, *_: object) -> None:
        self._has_stepped = True
