"""Make Accelerate, and with it the Hugging Face Trainer, treat the stand-in as it treats a GPU.

It knows only a fixed list of vendors.
"""

from __future__ import annotations

import os

import torch
from accelerate import DistributedType, PartialState


def use_standin() -> None:
    """Call before the first `TrainingArguments` or `Accelerator`."""
    index = int(os.environ.get("LOCAL_RANK", "0"))
    torch.accelerator.set_device_index(index)
    os.environ["ACCELERATE_TORCH_DEVICE"] = f"standin:{index}"
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        PartialState._prepare_backend = lambda *_: ("standin_gloo", DistributedType.MULTI_GPU)
