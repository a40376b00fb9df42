"""Implement `Engine` for DeepSpeed, so that `TrainingState` can save and restore ZeRO's shards.

This module handles the counters, the loss scale and what DeepSpeed derives from restored tensors.
`optimizer` handles the masters and moments.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from unbroken.core.errors import Unsupported
from unbroken.core.tensors.boxes import Box
from unbroken.state import zero3
from unbroken.state.deepspeed import cpu_adam
from unbroken.state.deepspeed.optimizer import PartitionedOptimizerState
from unbroken.state.deepspeed.partitions import LAYOUTS, Partition, Partitioning
from unbroken.state.engine import Engine

EXTRAS_KEY = "deepspeed"
"""The name of an engine under /extras.

With several models, a space and the key of its model follow.
"""

_COUNTERS = ("global_steps", "global_samples", "skipped_steps")
_LOSS_SCALE = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")
_REMEDY = (
    "Save with unbroken.integrations.deepspeed.save_checkpoint or the engine's own method, and "
    "run the job with `unbroken run`"
)


def is_engine(model: object) -> bool:
    """Return True for a DeepSpeedEngine."""
    return any(kind.__name__ == "DeepSpeedEngine" for kind in type(model).__mro__)


def is_training_engine(model: Any) -> bool:
    """Return True for a DeepSpeedEngine that updates its model, unlike that of a frozen teacher."""
    if not is_engine(model) or not _trains(model):
        return False
    # In bf16, DeepSpeed wraps its placeholder for a missing optimizer.
    return type(getattr(model.optimizer, "optimizer", None)).__name__ != "DummyOptim"


class DeepSpeedView(Engine):
    """A view of a live DeepSpeedEngine. Raises Refused for one whose state it cannot describe.

    Attributes:
        module: The user's model.
        optimizer: The torch optimizer inside DeepSpeed's, or None if the engine does not train.
        partitions: The master tensors. There are none if the optimizer updates the parameters
            directly.
        templates: For each trained parameter, by its id, a meta tensor with the shape of this
            rank's segment.
    """

    def __init__(self, engine: Any) -> None:
        if reason := _unsupported(engine):
            raise Unsupported(f"DeepSpeed with {reason} is not supported here. {_REMEDY}")
        self._engine = engine
        self._wrapper = engine.optimizer
        self.module: nn.Module = engine.module
        self.stage = int(engine.zero_optimization_stage())
        self.optimizer: Optimizer | None = None
        self.partitions: list[Partition] = []
        if layout := LAYOUTS.get(type(self._wrapper).__name__):
            try:
                self.optimizer = self._wrapper.optimizer
                self.partitions = list(layout(self._wrapper))
            except AttributeError as error:
                raise Unsupported(
                    f"this version of DeepSpeed has another layout ({error}): pip install "
                    "'unbroken[deepspeed]'"
                ) from error
        elif _trains(engine):
            self.optimizer = self._wrapper
        segments = (segment for partition in self.partitions for segment in partition.segments)
        self.templates = {
            id(segment.parameter): torch.empty(segment.box.shape, device="meta")
            for segment in segments
        }
        self._initial_betas = cpu_adam.betas_of(self._wrapper)

    @property
    def steps(self) -> int:
        """The number of updates, including those that were skipped after an overflow."""
        return int(self._engine.global_steps)

    @property
    def skipped_steps(self) -> int:
        """The number of updates that were skipped after an overflow."""
        return int(self._engine.skipped_steps)

    @property
    def scheduler(self) -> Any:
        """The scheduler that the engine steps, or None."""
        return self._engine.lr_scheduler

    @property
    def backup_optimizer(self) -> Optimizer | None:
        """The second optimizer of a partial offload, which updates the partitions that stay on the
        accelerator.
        """
        return getattr(self._wrapper, "backup_optimizer", None)

    @property
    def has_whole_weights(self) -> bool:
        return self.stage < 3

    def optimizer_state(
        self, key: str, parameters: Mapping[str, torch.Tensor]
    ) -> PartitionedOptimizerState | None:
        if self.optimizer is None or not self.partitions:
            return None
        partitioning = Partitioning(
            self.optimizer, self.backup_optimizer, self.stage, self.partitions, self.templates
        )
        return PartitionedOptimizerState(key, partitioning, parameters)

    def masters(self, optimizer: Optimizer, group: int) -> list[torch.Tensor]:
        return [
            partition.master
            for partition in self.partitions
            if optimizer is self.optimizer and partition.group == group
        ]

    def unflattened_shape(self, parameter: torch.Tensor) -> tuple[int, ...] | None:
        if self.templates and (id(parameter) in self.templates or zero3.is_partitioned(parameter)):
            return tuple(zero3.full_shape(parameter))
        return None

    def ranges(self) -> Iterator[tuple[torch.Tensor, Box, int]]:
        """Yield each template with its range, and the number of elements of its parameter."""
        for partition in self.partitions:
            for parameter, box, _ in partition.segments:
                yield self.templates[id(parameter)], box, zero3.full_shape(parameter).numel()

    def gradient_norm(self) -> Any:
        return self._engine.get_global_grad_norm()

    def state_dict(self) -> dict[str, Any]:
        """Return the counters and the loss scale."""
        scaler = self._loss_scaler()
        state = {name: getattr(self._engine, name) for name in _COUNTERS}
        state["loss_scale"] = {
            name: getattr(scaler, name) for name in _LOSS_SCALE if hasattr(scaler, name)
        }
        if (grad_scaler := self._grad_scaler()) is not None:
            state["grad_scaler"] = grad_scaler.state_dict()
        return state

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore what `state_dict` returned.

        The parameters and the optimizer must have been restored before.
        """
        engine = self._engine
        for name in _COUNTERS:
            setattr(engine, name, saved[name])
        # `micro_steps` decides which micro-batch ends an update. It is computed instead of stored,
        # because the number of accumulation steps may have changed since the save.
        engine.micro_steps = engine.global_steps * engine.gradient_accumulation_steps()
        for name, value in saved["loss_scale"].items():
            setattr(self._loss_scaler(), name, value)
        if (grad_scaler := self._grad_scaler()) is not None and "grad_scaler" in saved:
            grad_scaler.load_state_dict(saved["grad_scaler"])
        self.drop_gathered()
        if self.optimizer is not None:
            self._link_moments(self.optimizer)
            cpu_adam.replay_bias_correction(self._wrapper, self._initial_betas)
            self._set_last_lr(self.optimizer)

    def drop_gathered(self) -> None:
        """Release the full parameters that ZeRO 3 has kept, so that the next forward gathers the
        new values. Not a collective.
        """
        offload = getattr(self._wrapper, "parameter_offload", self._wrapper)
        if hasattr(offload, "partition_all_parameters"):
            offload.partition_all_parameters()
            for parameter in filter(zero3.is_partitioned, self.module.parameters()):
                vars(parameter)["ds_secondary_tensor"] = None

    def _loss_scaler(self) -> Any:
        return getattr(self._wrapper, "loss_scaler", None) or getattr(
            self._wrapper, "loss_scale_config", self._wrapper
        )

    def _grad_scaler(self) -> Any:
        """Return the GradScaler of DeepSpeed's `torch_autocast` mode, or None."""
        return getattr(self._wrapper, "torch_autocast_gradscaler", None) or vars(self._engine).get(
            "torch_autocast_z0_gradscaler"
        )

    def _link_moments(self, optimizer: Optimizer) -> None:
        """Point DeepSpeed's `safe_get_full_optimizer_state` at the restored moments.

        If there are no moments yet, DeepSpeed links them itself at the first update.
        """
        if hasattr(self._wrapper, "_hp_optimizer_states_linked"):
            self._wrapper._hp_optimizer_states_linked = False
            link = getattr(self._wrapper, "_lazy_init_hp_params_optimizer_state", None)
            if link is not None and any(optimizer.state.values()):
                link()

    def _set_last_lr(self, optimizer: Optimizer) -> None:
        """DeepSpeed's schedulers do not save what `get_last_lr` returns."""
        if (
            type(self.scheduler).__module__.startswith("deepspeed.")
            and self.steps > self.skipped_steps
        ):
            self.scheduler._last_lr = [group["lr"] for group in optimizer.param_groups]


def _trains(engine: Any) -> bool:
    return type(engine.optimizer).__name__ not in ("NoneType", "DummyOptim", "DeepSpeedZeRoOffload")


def _unsupported(engine: Any) -> str:
    """Name the feature that prevents describing this engine, or return ""."""
    wrapper = engine.optimizer
    offloads = (engine.zero_offload_optimizer(), engine.zero_offload_param())
    is_known = (
        type(wrapper).__name__ in LAYOUTS or isinstance(wrapper, Optimizer) or not _trains(engine)
    )
    found = {
        "NVMe offload": any(
            offload is not None and offload.device == "nvme" for offload in offloads
        ),
        "pipeline parallelism": engine.pipeline_parallelism,
        "tensor parallelism": engine.mp_world_size > 1 or _option(engine, "autotp_size") > 1,
        "expert parallelism": any(
            vars(module).get("ep_size") not in (None, 1) for module in engine.module.modules()
        ),
        "MiCS": _option(engine, "mics_shard_size") > 0,
        "quantized frozen weights": _option(engine, "zero_quantized_nontrainable_weights"),
        type(wrapper).__name__: not is_known,
    }
    return next((feature for feature, is_used in found.items() if is_used), "")


def _option(engine: Any, name: str) -> int:
    """Read a setting that some versions lack."""
    return int(getattr(engine, name)() or 0) if hasattr(type(engine), name) else 0
