"""The read-only settings of a run, which all parts of a session share."""

from __future__ import annotations

from dataclasses import dataclass

import torch

from unbroken.core.options.policy_options import PolicyOptions
from unbroken.core.ports import Clock
from unbroken.training.config import RunConfig

TORCH_NORM = 2
INTEGER_NORM = 3
"""The values of `clip_version` for `grad_norm="torch"` and `grad_norm="sharded"`."""


@dataclass(frozen=True, kw_only=True)
class RunSettings:
    """The folder, options and device with which this rank trains a run.

    A recovery replaces the whole object, once it knows the run's folder, branch and stored options.

    Attributes:
        is_followed: A script's or framework's loop, and not `Run`, divides the work and reduces the
            gradients.
        num_units: The micro-batches per step, over all ranks.
        clip_version: How the gradient norm is computed: `TORCH_NORM` or `INTEGER_NORM`.
        stored_interleave: The number of ranks to which the run deals its units round-robin.
        lr_factor: What `batch_scaling` multiplies the learning rate by.

    The last four follow from the options that the run was created with.
    """

    directory: str
    config: RunConfig
    device: torch.device
    clock: Clock
    policy: PolicyOptions
    is_followed: bool
    num_units: int = 0
    clip_version: int = TORCH_NORM
    stored_interleave: int = 0
    lr_factor: float = 1.0

    def compares_replicas(self, world_size: int) -> bool:
        """Return True if the ranks compare their snapshots, and roll back if they differ."""
        return world_size > 1 and self.config.verify is not None
