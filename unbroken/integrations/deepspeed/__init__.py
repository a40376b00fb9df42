"""Atomic, verified checkpoints for a DeepSpeed engine. `checkpoints.py` implements them."""

from unbroken.integrations.deepspeed.checkpoints import load_checkpoint, save_checkpoint

__all__ = ["load_checkpoint", "save_checkpoint"]
