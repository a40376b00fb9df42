"""The model, the optimizer and the scheduler of Megatron-Core, which all of its derivatives share.

`loop` follows Megatron-LM's loop with them, and `loops/megatron_core` follows any other.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from unbroken.core.errors import Refused, describe
from unbroken.core.log import logger
from unbroken.integrations.megatron.state import ModuleState
from unbroken.state.megatron.engine import MegatronEngine
from unbroken.state.megatron.records import Parallel
from unbroken.training.config import Options, configure
from unbroken.training.live_state import device_of
from unbroken.worker.attach.trainings import has_run
from unbroken.worker.attach.unprotected import show_unprotected

UNPROTECTED = (
    "unbroken cannot take snapshots of {program} with {feature}. The job gets restarts, "
    "health checks and failure reports. Let it save and load checkpoints (--save and --load in "
    "Megatron-LM), so that a restart resumes from those."
)

LIBRARIES = frozenset(("apex", "megatron", "transformer_engine"))
"""The libraries whose attributes the search for held state leaves out.

`MegatronEngine` and `ModuleState` save their state. The rest are caches and gradient buffers.
"""

_RANDOM = "megatron.core.tensor_parallel.random"


class MegatronParts:
    """One rank's model chunks, optimizer and scheduler. The constructor uses no collective.

    Args:
        chunks: The wrapped models, one for each virtual pipeline stage.
        args: The program's settings, under the names of Megatron-LM's arguments.

    Raises:
        Refused: The job has a feature that is not supported. The text is its name.
    """

    def __init__(self, chunks: Sequence[Any], optimizer: Any, scheduler: Any, args: Any) -> None:
        if getattr(args, "dataloader_type", None) == "external":
            raise Refused("--dataloader-type external")
        if getattr(args, "perform_rl_step", False):
            raise Refused("--perform-rl-step")
        if isinstance(optimizer, list):
            raise Refused("several optimizers")
        self.chunks = list(chunks)
        mpu = sys.modules["megatron.core.parallel_state"]
        metadata = {
            "singleton_local_shards": False,
            "dp_cp_group": mpu.get_data_parallel_group(with_context_parallel=True),
        }
        described = [_unwrapped(one).sharded_state_dict(metadata=metadata) for one in self.chunks]
        parallel = Parallel(
            tensor=mpu.get_tensor_model_parallel_world_size(),
            expert_tensor=mpu.get_expert_tensor_parallel_world_size(),
            pipeline=mpu.get_pipeline_model_parallel_world_size(),
        )
        self.engine = MegatronEngine(
            self.chunks, described, optimizer, scheduler, args=args, parallel=parallel
        )
        self.engine.ranks_per_batch = dist.get_world_size() // mpu.get_data_parallel_world_size()
        self._modules = ModuleState(self.chunks)

    @property
    def device(self) -> torch.device:
        return _device_of(self.chunks)

    def read_updates(self) -> None:
        """Give the engine Adam's step count. Call on all ranks, after Megatron may have loaded."""
        self.engine.updates = _largest(self.engine.read_updates(), self.chunks)

    def gather_weights(self) -> None:
        """Complete a restore that has filled only the ranges which this rank updates."""
        if self.engine.has_stale_weights:
            for chunk in self.chunks:
                chunk.start_param_sync(force_sync=True)

    def rank_state(self) -> dict[str, Any]:
        """Return the modules' extra state, and the generators."""
        return {"generators": read_generators(), "modules": self._modules.read()}

    def load_rank_state(self, saved: Mapping[str, Any]) -> None:
        """Restore what `rank_state` returned."""
        write_generators(saved["generators"])
        self._modules.write(saved["modules"])


def read_generators() -> dict[str, torch.Tensor]:
    """Return the random states for dropout in tensor-parallel and expert layers."""
    if _RANDOM not in sys.modules:
        return {}
    states = sys.modules[_RANDOM].get_cuda_rng_tracker().get_states()
    return {
        name: state if torch.is_tensor(state) else state.get_state()
        for name, state in states.items()
    }


def write_generators(saved: Mapping[str, torch.Tensor]) -> None:
    """Restore what `read_generators` returned."""
    tracker = sys.modules[_RANDOM].get_cuda_rng_tracker()
    states = tracker.get_states()
    for name, state in saved.items():
        if isinstance(states.get(name), torch.Generator):  # CUDA graphs refer to this very object
            states[name].set_state(state.cpu())
        else:
            states[name] = state.cpu().clone()
    tracker.set_states(states)


def find_parts(
    chunks: Sequence[Any],
    optimizer: Any,
    scheduler: Any,
    args: Any,
    *,
    program: str,
    directory: str | os.PathLike[str],
) -> MegatronParts | None:
    """Return this rank's `MegatronParts`. Call on all ranks.

    Returns None on all, with a warning, if one rank's objects cannot be saved.

    Raises:
        Refused: One cannot be saved, and the job must not train without snapshots.
    """
    parts, feature = None, ""
    try:
        parts = MegatronParts(chunks, optimizer, scheduler, args)
    except Refused as error:
        feature = str(error)
    except Exception as error:  # noqa: BLE001
        # Another version, whose job would run without us (I23).
        feature = f"these objects ({describe(error)})"

    # A feature may show on one pipeline stage only, and all ranks must open the run or none.
    world_size = dist.get_world_size()
    # `first` is the lowest rank with such a feature, or `world_size` if there is none.
    first = world_size - _largest(world_size - dist.get_rank() if feature else 0, chunks)
    if parts is not None and first == world_size:
        parts.engine.create_moments()
        parts.read_updates()
        return parts

    feature = feature or f"a feature of rank {first}"
    if has_run(str(directory)):
        raise Refused(
            f"{directory} holds a run, which {program} cannot resume with {feature}. "
            "Remove that, or use a new folder"
        )
    if configure(None, None, Options()).if_unprotected == "stop":
        raise Refused(
            f"unbroken cannot take snapshots of {program} with {feature}. Remove that, or "
            "unset UNBROKEN_IF_UNPROTECTED"
        )
    if first == dist.get_rank():
        show_unprotected(str(directory), f"{program} uses {feature}")
        logger.warning(UNPROTECTED.format(program=program, feature=feature))
    return None


def _unwrapped(model: Any) -> Any:
    while isinstance(getattr(model, "module", None), nn.Module):
        model = model.module
    return model


def _device_of(chunks: Sequence[Any]) -> torch.device:
    return device_of({"": nn.ModuleList(chunks)})


def _largest(value: int, chunks: Sequence[Any]) -> int:
    """Return the maximum over all ranks."""
    values = torch.tensor([value], device=_device_of(chunks))
    dist.all_reduce(values, dist.ReduceOp.MAX)
    return int(values.item())
