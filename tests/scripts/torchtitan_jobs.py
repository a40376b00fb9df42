"""Runs examples/train_torchtitan.py: gives a digest of the whole model."""

from __future__ import annotations

import hashlib
import runpy
from importlib.metadata import version

from tests.rigs.forked_ranks import ROOT, serve
from unbroken.integrations.torchtitan import Checkpointer, TorchtitanManager

IS_0_3 = version("torchtitan").startswith("0.3.")
PATH = "tests/scripts/torchtitan_0_3_loop.py" if IS_0_3 else "examples/train_torchtitan.py"
SCRIPT = runpy.run_path(str(ROOT / PATH))


def train(folder: str, native: bool = False, **options: object) -> str:
    defaults = {"interval": 2, "keep_latest_k": 3, "last_save_model_only": False}
    defaults |= {"enable": True} if IS_0_3 else {}
    config = (TorchtitanManager if native else Checkpointer).Config(**defaults | options)
    model = SCRIPT["main"](folder, config)
    whole = [param.full_tensor().detach().numpy().tobytes() for param in model.parameters()]
    return hashlib.sha256(b"".join(whole)).hexdigest()


serve(train)
