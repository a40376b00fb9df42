"""What of TRL's trainers is state, without the library: tests/e2e/trainers/test_trl.py trains with
it.
"""

from __future__ import annotations

import json
from collections import defaultdict
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from unbroken.integrations.huggingface.state import LogText, RankPart


def trainer(device: str = "cpu", **own: Any) -> Any:
    state = SimpleNamespace(log_history=[], best_model_checkpoint=None)
    return SimpleNamespace(
        _tr_loss=torch.zeros(()),
        state=state,
        callback_handler=SimpleNamespace(callbacks=[]),
        args=SimpleNamespace(device=torch.device(device)),
        **own,
    )


def part(of: Any) -> RankPart:
    return RankPart(of)


def test_completions_come_back_on_the_device_of_the_trainer() -> None:
    saved = part(trainer(_buffered_inputs=[{"ids": torch.ones(2), "images": None}])).state()
    later = trainer("meta", _buffered_inputs=None)
    part(later).restore(saved)
    assert later._buffered_inputs[0]["ids"].device.type == "meta"
    assert later._buffered_inputs[0]["images"] is None


def test_sums_are_copied_and_still_make_what_they_lack() -> None:
    first = trainer(_metrics={"train": defaultdict(list, loss=[1.0])})
    saved = part(first).state()
    first._metrics["train"]["loss"].append(2.0)
    later = trainer(_metrics={"train": defaultdict(list)})
    part(later).restore(saved)
    later._metrics["train"]["new"].append(3.0)
    assert later._metrics == {"train": {"loss": [1.0], "new": [3.0]}}


@pytest.mark.parametrize(("is_adaptive", "expected"), [(False, 0.5), (True, 0.1)])
def test_an_argument_of_the_script_counts_unless_training_moves_it(
    is_adaptive: bool, expected: float
) -> None:
    saved = part(trainer(entropy_coef=0.1, use_adaptive_entropy=is_adaptive)).state()
    later = trainer(entropy_coef=0.5, use_adaptive_entropy=is_adaptive)
    part(later).restore(saved)
    assert later.entropy_coef == expected


def test_the_text_of_the_log_follows_every_change():
    log, cached = [], LogText()
    for change in (
        lambda: None,
        lambda: log.extend([{"step": 1, "loss": float("nan")}, {"step": 2}]),
        lambda: log[0].update(loss=0.5),
        lambda: log.extend([{"scores": [1]}, {"step": 3}]),
        lambda: log[2]["scores"].append(2),
        lambda: log.pop(0),
        log.clear,
    ):
        change()
        assert cached.text(log) == json.dumps(log)
