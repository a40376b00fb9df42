"""The stored attributes of a dataset, and their fingerprints, stay readable."""

import json
from pathlib import Path

import numpy as np
import pytest

from unbroken.data.dataset_state import DatasetState

GOLDEN = json.loads(Path(__file__).with_name("dataset_state.json").read_text())


class Dealer:
    def __init__(self):
        self.plan, self.dealt, self.rest = np.arange(4), 0, [0]


def test_stored_attributes_are_restored():
    dealer = Dealer()
    plan = dealer.plan
    DatasetState({"Dealer 0": dealer}).write(bytes.fromhex(GOLDEN["values"]))
    assert (plan.tolist(), dealer.dealt, dealer.rest) == ([3, 2, 1, 0], 2, [1, 0])


def test_stored_fingerprints_are_compared():
    dealer = Dealer()
    dealer.plan = np.array([3, 2, 1, 0])
    with pytest.warns(UserWarning, match="has not restored Dealer.dealt, so"):
        DatasetState({"Dealer 0": dealer}).compare(bytes.fromhex(GOLDEN["fingerprints"]))
