"""Import foreign checkpoints into a TrainingState, without a run."""

from pathlib import Path
from typing import Any

import torch

from tests.rigs.paths import ROOT
from unbroken.checkpoint.importing.live import StartReport, start_from
from unbroken.checkpoint.importing.spec import check_start_from
from unbroken.state.parts import Parts, keyed_parts
from unbroken.state.rng import RngState
from unbroken.state.training_state import TrainingState

DEEPSPEED_CHECKPOINTS = ROOT / "tests/golden/deepspeed"


def stack_of(model: Any, optimizer: Any, scheduler: Any = None, **others: Any) -> TrainingState:
    parts = Parts(
        keyed_parts(model, "model"),
        keyed_parts(optimizer, "optimizer"),
        keyed_parts(scheduler, "scheduler"),
        **others,
    )
    return TrainingState(parts, RngState(1, torch.device("cpu")))


def import_into(source: Path, stack: TrainingState, rank: int = 0, **options: Any) -> StartReport:
    spec = check_start_from({"source": source, **options})
    assert spec is not None
    return start_from(stack, spec, rank)
