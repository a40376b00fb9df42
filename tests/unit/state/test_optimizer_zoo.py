"""Differential test against plain PyTorch over the optimizers and schedulers of torch.optim,
pytorch_optimizer and timm.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Iterator
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler, swa_utils

from tests.rigs.resuming import Make, assert_resumes, assert_same_model, plain
from tests.rigs.unusual_state import SCRIPTS, Script, scheduled, script


def subclasses(module: Any, base: type) -> dict[str, Any]:
    found = {
        name: kind
        for name, kind in vars(module).items()
        if isinstance(kind, type) and issubclass(kind, base)
    }
    return {
        name: kind
        for name, kind in sorted(found.items())
        if kind is not base and not name.startswith("_")
    }


def check(make: Make, drivers: tuple[str, ...] = ("own loop", "run")) -> None:
    expected = plain(make)
    for driver in drivers:
        assert_same_model(assert_resumes(make, driver, cuts=(0, 3, 7)), expected)


def stepped_by_loop(make: Any, call: Any) -> Script:
    made = script(after=lambda s, step: call(s.extras["schedule"], step))
    made.extras["schedule"] = make(made.optimizer)
    return made


def lbfgs() -> Script:
    made = script(optimizer=lambda p: torch.optim.LBFGS(p, lr=0.1, max_iter=2, history_size=3))

    def closure() -> torch.Tensor:
        made.model.zero_grad()
        (loss := made.loss(0)).backward()
        return loss.detach()

    made.optimizer.step = partial(made.optimizer.step, closure)
    return made


@pytest.mark.matrix(quick=2)
@pytest.mark.parametrize("name", subclasses(torch.optim, torch.optim.Optimizer))
def test_torch_optimizer(name: str) -> None:
    kind = getattr(torch.optim, name)
    special = {
        "LBFGS": lbfgs,
        "SparseAdam": SCRIPTS["sparse Adam"],
        "Muon": lambda: script(optimizer=lambda p: kind(p[::2])),
    }
    check(special.get(name, lambda: script(optimizer=kind)))


def two_schedulers(optimizer: Any) -> list[Any]:
    return [lr_scheduler.LinearLR(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.9)]


ARGUMENTS = {
    "CosineAnnealingLR": (6,),
    "CosineAnnealingWarmRestarts": (2, 2),
    "CyclicLR": (0.01, 0.1, 2),
    "ExponentialLR": (0.9,),
    "LambdaLR": (lambda step: 0.9**step,),
    "MultiStepLR": ([2, 5],),
    "MultiplicativeLR": (lambda step: 0.9,),
    "OneCycleLR": (0.1, 10),
    "StepLR": (2,),
    "SWALR": (0.005,),
}
SCHEDULERS = subclasses(lr_scheduler, lr_scheduler.LRScheduler) | {"SWALR": swa_utils.SWALR}


@pytest.mark.matrix(quick=3)
@pytest.mark.parametrize("name", SCHEDULERS)
def test_torch_scheduler(name: str) -> None:
    kind = SCHEDULERS[name]
    special = {
        "ChainedScheduler": lambda: scheduled(lambda o: kind(two_schedulers(o))),
        "SequentialLR": lambda: scheduled(lambda o: kind(o, two_schedulers(o), [4])),
        "ReduceLROnPlateau": lambda: stepped_by_loop(partial(kind, patience=2), kind.step),
    }
    check(special.get(name, lambda: scheduled(lambda o: kind(o, *ARGUMENTS.get(name, ())))))


def check_all(makes: dict[str, Make]) -> tuple[set[str], dict[str, str]]:
    """Return the names that plain PyTorch cannot train with default arguments, and the error of
    each that fails `check`.
    """
    untrainable, failed = set(), {}
    for name, make in makes.items():
        try:
            assert_same_model(plain(make), plain(make))
        except Exception:
            untrainable.add(name)
            continue
        try:
            check(make)
        except Exception as error:
            failed[name] = f"{error!r:.300}"
    print(
        f"{len(makes)} tried; not trainable in a plain loop: {sorted(untrainable)}",
        *failed.items(),
        sep="\n",
    )
    return untrainable, failed


def with_optimizer(create: Any) -> Script:
    made = script(nn.LayerNorm(4))
    made.optimizer = create(made.model)
    getattr(made.optimizer, "train", lambda: None)()  # schedule-free optimizers
    return made


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_pytorch_optimizer() -> None:
    import pytorch_optimizer as library

    low_rank = {"rank": 2, "update_proj_gap": 5, "scale": 1.0, "projection_type": "std"}
    options = {"ranger21": {"num_iterations": 20}} | dict.fromkeys(
        ("galore", "fira", "apollo"), low_rank
    )
    creators = {
        name: partial(library.create_optimizer, optimizer_name=name, **options.get(name, {}))
        for name in library.get_supported_optimizers()
    }
    for name in ("Lookahead", "OrthoGrad", "TRAC", "ScheduleFreeWrapper"):
        creators[name] = lambda model, name=name: getattr(library, name)(
            torch.optim.AdamW(model.parameters())
        )
    makes = {name: partial(with_optimizer, create) for name, create in creators.items()}
    makes["CosineAnnealingWarmupRestarts"] = lambda: scheduled(
        lambda o: library.CosineAnnealingWarmupRestarts(o, 5, warmup_steps=2)
    )
    makes["REXScheduler"] = lambda: scheduled(lambda o: library.REXScheduler(o, 20, max_lr=0.1))
    makes["get_wsd_schedule"] = lambda: scheduled(lambda o: library.get_wsd_schedule(o, 2, 2, 6))
    untrainable, failed = check_all(makes)
    assert not failed
    assert len(makes) - len(untrainable) >= 120


@pytest.fixture
def timm() -> Iterator[Any]:
    """Import timm's optimizers and schedulers without its models, which need torchvision."""
    package = importlib.util.module_from_spec(importlib.util.find_spec("timm"))
    sys.modules.update({"timm": package, "timm.models": Mock()})
    with torch.compiler.set_stance("force_eager"):
        importlib.import_module("timm.optim"), importlib.import_module("timm.scheduler")
        yield package
    for name in [name for name in sys.modules if name.partition(".")[0] == "timm"]:
        del sys.modules[name]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_timm(timm: Any) -> None:
    # Those need CUDA.
    names = [
        *timm.optim.list_optimizers(exclude_filters=["fused*", "bnb*"]),
        "lookahead_adamw",
        "lookahead_sgd",
    ]
    makes = {
        name: partial(
            with_optimizer,
            partial(timm.optim.create_optimizer_v2, opt=name, lr=0.01, weight_decay=0.01),
        )
        for name in names
    }

    def create(name: str, optimizer: Any) -> Any:
        options = {
            "num_epochs": 8,
            "decay_epochs": 2,
            "decay_milestones": [3, 5],
            "warmup_epochs": 2,
            "patience_epochs": 1,
        }
        return timm.scheduler.create_scheduler_v2(optimizer, name, **options)[0]

    for name in ("cosine", "tanh", "step", "multistep", "plateau", "poly"):
        makes[f"{name} schedule"] = partial(
            stepped_by_loop,
            partial(create, name),
            lambda scheduler, step: scheduler.step(step, 1.0),
        )
    untrainable, failed = check_all(makes)
    assert not failed
    assert len(makes) - len(untrainable) >= 90
