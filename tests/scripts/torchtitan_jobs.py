"""Runs examples/train_torchtitan.py: gives a digest of the whole model."""

from __future__ import annotations

import hashlib
import runpy

from tests.rigs.forked_ranks import ROOT, serve
from unbroken.integrations.torchtitan import Checkpointer, TorchtitanManager

SCRIPT = runpy.run_path(str(ROOT / "examples" / "train_torchtitan.py"))


def train(folder: str, native: bool = False, **options: object) -> str:
    config = (TorchtitanManager if native else Checkpointer).Config(
        enable=True, interval=2, keep_latest_k=3, last_save_model_only=False, **options
    )
    model = SCRIPT["main"](folder, config)
    whole = [param.full_tensor().detach().numpy().tobytes() for param in model.parameters()]
    return hashlib.sha256(b"".join(whole)).hexdigest()


serve(train)
