"""Who is blamed for a mismatch, and the digests and schedule that lead to one."""

from __future__ import annotations

import collections
import dataclasses
import itertools
import math
import random

import numpy as np
import pytest
import torch

from unbroken.core.codec.digest import MODULUS
from unbroken.data.source import Unit
from unbroken.training.config import configure
from unbroken.training.integrity.digests import balanced_term, combined, tensor_fingerprints
from unbroken.training.integrity.verdicts import farther_from, judge_replay, outliers
from unbroken.training.run_loop.verification.unit_codec import decode_unit, encode_unit
from unbroken.training.run_loop.verification.verifier import NUM_REPLAYS, check_rounds


@pytest.mark.parametrize(
    ("first", "replays", "trusts_steady", "expected"),
    [
        ("xa", "aaaa aaaa aaaa", False, ("transient", (0,))),
        ("ax", "aaaa aaaa", False, ("transient", (1,))),
        ("x", "aaaa", False, ("transient", (0,))),
        ("xa", "aaya aaaa aaaa", True, ("transient", (0,))),
        ("ax", "aaaa wxyz aaaa", False, ("persistent", (1,))),
        ("xa", "wxyz aaaa", False, ("persistent", (0,))),
        ("xa", "xxxx aaaa aaaa", True, ("persistent", (0,))),
        ("xa", "xxxx aaaa aaaa", False, ("irreproducible", ())),
        ("xa", "xxxx aaaa", True, ("undecided", ())),
        ("xa", "xxxx aaaa", False, ("irreproducible", ())),
        ("xy", "xxxx yyyy zzzz", True, ("irreproducible", ())),
        ("ab", "cdef ghij klmn", True, ("irreproducible", ())),
        ("ab", "aaba aaaa baaa", True, ("irreproducible", ())),
        ("xa", "aaaa aaaa wxyz", True, ("irreproducible", ())),
        ("x", "wxyz", True, ("irreproducible", ())),
    ],
)
def test_replay_verdicts(first, replays, trusts_steady, expected):
    assert (
        judge_replay(
            dict(enumerate(first)), dict(enumerate(replays.split())), trusts_steady=trusts_steady
        )
        == expected
    )


@pytest.mark.parametrize("odd", [0.01, 0.1, 0.3, 0.5])
def test_a_kernel_with_two_outcomes_almost_never_evicts(odd):
    """The worst case for the rule.

    The first verdict that is not "transient" ends the comparison of gradients.
    """
    draw = random.Random(0)

    def last_verdict():
        while True:
            replays = {rank: [draw.random() < odd for _ in range(NUM_REPLAYS)] for rank in range(3)}
            if (
                kind := judge_replay({0: True, 1: False}, replays, trusts_steady=True).kind
            ) != "transient":
                return kind

    assert sum(last_verdict() == "persistent" for _ in range(200)) <= 2


def test_majority_and_distance():
    assert outliers({0: "a", 4: "b", 8: "a"}) == (4,)
    assert outliers({0: "a", 1: "b"}) is None
    assert farther_from([1.0], {3: [1.001], 5: [math.nan]}) == 5
    assert farther_from([1.0], {3: [0.5], 5: [1.0]}) == 3
    assert farther_from([1.0], {3: [1.001], 5: [1.002]}) is None


def test_terms_cancel_exactly_if_each_group_agrees():
    groups = [(0, 2, 4), (1, 3)]
    for values in itertools.product("ab", repeat=5):
        total = sum(balanced_term(values[rank], rank, group) for group in groups for rank in group)
        assert (total % MODULUS == 0) == all(
            len({values[rank] for rank in group}) == 1 for group in groups
        )


def test_every_bit_changes_a_gradient_digest():
    def digest(*tensors):
        return combined(tensor_fingerprints(tensors))

    one = torch.ones(1)
    flipped = [
        (one.view(torch.int32) ^ torch.tensor(1 << bit).int()).view(torch.float32)
        for bit in range(32)
    ]
    assert (
        len({digest(one, None), digest(None, one), *(digest(tensor, None) for tensor in flipped)})
        == 34
    )


def test_checks_keep_the_budget_and_a_bounded_gap():
    steps = [step for step in range(1, 5001) for _ in range(check_rounds(7, step, 0.02))]
    assert len(steps) == 100 and max(np.diff(steps)) == 50
    assert {check_rounds(7, step, 4.0) for step in range(1, 100)} == {4}


Pair = collections.namedtuple("Pair", "x y")


@dataclasses.dataclass(frozen=True)
class Example:
    text: str
    image: torch.Tensor


def test_a_unit_arrives_with_its_types_and_memory_format():
    image = torch.randn(2, 3, 4, 5).bfloat16().contiguous(memory_format=torch.channels_last)
    data = [
        Pair(np.arange(3), np.float32(2)),
        collections.UserDict({1: (None, b"x")}),
        collections.OrderedDict(a=1.5),
        Example("é", image),
    ]
    unit = decode_unit(encode_unit(Unit(3, 1, np.array([5, 6]), 2, data)), torch.device("cpu"))
    assert (unit.step, unit.unit, unit.ids.tolist(), unit.weight) == (3, 1, [5, 6], 2)
    assert repr(unit.data) == repr(data) and list(map(type, unit.data)) == list(map(type, data))
    assert unit.data[3].image.stride() == image.stride() and torch.equal(unit.data[3].image, image)
    for other in ({1}, lambda: 0, 1 << 80, torch.eye(2).to_sparse()):
        with pytest.raises(TypeError, match="cannot be serialized"):
            encode_unit(Unit(3, 1, np.array([5]), 1, other))


def test_the_verify_option():
    assert [
        configure("1s", "auto", {"verify": text}).verify for text in ("off", "replicas", "2%")
    ] == [None, 0, 0.02]
    assert configure("1s", "auto", {"verify": "2%"}).rules.reach_back == 100
    for wrong in ("0%", "101%", "nan%", 0.02, True):
        with pytest.raises(ValueError, match="share of units"):
            configure("1s", "auto", {"verify": wrong})
