"""The stored form of the constants that a script's variables may hold, for example as keys."""

import json
from datetime import date
from decimal import Decimal
from fractions import Fraction
from pathlib import Path

import numpy as np
import torch

from unbroken.state.discovery.decoder import Decoder
from unbroken.state.discovery.encoder import Encoder
from unbroken.state.discovery.graph import ABSENT, ObjectGraph

CONSTANTS = [
    torch.channels_last,
    np.dtype("<f4"),
    slice(1, None, 2),
    ...,
    Fraction(1, 3),
    Decimal("0.10"),
    date(2020, 1, 2),
]


def test_constants_keep_their_stored_form():
    nodes = json.loads(Path(__file__).with_name("constants.json").read_text())
    graph = ObjectGraph()
    assert [Encoder(graph).value("key", one) for one in CONSTANTS] == nodes
    decoded = [Decoder(graph, [], torch.device("cpu")).value(node, ABSENT) for node in nodes]
    assert repr(decoded) == repr(CONSTANTS)
