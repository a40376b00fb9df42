"""What the scripts of this folder share. They know nothing of unbroken."""

import builtins
import hashlib
import os
import sys
from pathlib import Path

import torch


class Noisy(torch.utils.data.Dataset):
    def __init__(self, length):
        self.rows = torch.randn(length, 8, generator=torch.Generator().manual_seed(length))

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index] + 0.1 * torch.randn(8)


def small_model():
    return torch.nn.Sequential(
        torch.nn.Linear(8, 16), torch.nn.Dropout(0.2), torch.nn.Tanh(), torch.nn.Linear(16, 8)
    )


def reach(step):
    if hasattr(builtins, "SABOTEUR"):
        sys.modules["sitecustomize"].reach("step", step)


def finish(out, *values):
    """Write a hash of this rank's results."""
    Path(f"{out}-{os.environ.get('RANK', '0')}").write_text(
        hashlib.sha256(repr(plain(values)).encode()).hexdigest()
    )


def plain(value):
    if isinstance(value, torch.Tensor):
        return getattr(value, "_local_tensor", value).tolist()
    if isinstance(value, dict):
        return {key: plain(child) for key, child in value.items()}
    return [plain(child) for child in value] if isinstance(value, list | tuple) else value
