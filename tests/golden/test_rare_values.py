"""The stored forms of a combination of flags, locks, gradients and the process's settings."""

import json
import logging
import re
import threading
from pathlib import Path

import msgspec
import torch

from unbroken.core.journal.records import Piece
from unbroken.integrations.carried_gradients import CarriedGradients
from unbroken.integrations.gradients import restore_gradients
from unbroken.state.discovery import decoder
from unbroken.state.discovery.graph import ObjectGraph
from unbroken.state.rebuild import rebuild
from unbroken.training.own_loops.held.record import decode_record

GOLDEN = json.loads(Path(__file__).with_name("rare_values.json").read_text())


def test_flags():
    assert decoder._immutable(GOLDEN["flags"]) is re.IGNORECASE | re.MULTILINE


def test_locks_and_a_logger():
    tools = decoder.Decoder(ObjectGraph(), [], torch.device("cpu"))
    lock, reentrant, logger = (tools.value(node, None) for node in GOLDEN["tools"])
    assert (type(lock), type(reentrant)) == (type(threading.Lock()), type(threading.RLock()))
    assert logger is logging.getLogger("train.average")


def stored_gradients(name):
    pieces = msgspec.msgpack.decode(bytes.fromhex(GOLDEN[name]), type=list[tuple[Piece, bytes]])
    return rebuild({piece.pointer: (piece, data) for piece, data in pieces}, "/gradients")


def test_a_carried_gradient_stays_carried():
    weight, carried = torch.nn.Parameter(torch.zeros(2)), CarriedGradients()
    optimizer = torch.optim.SGD([weight])
    carried.restore([optimizer], stored_gradients("carried_gradients"), None)
    assert carried.state([optimizer], {id(optimizer)})["pending"][0].tolist() == [1, 2]


def test_a_sparse_gradient_keeps_the_order_of_its_terms():
    saved = stored_gradients("gradients")
    weight = torch.nn.Parameter(torch.zeros(4))
    restore_gradients([torch.optim.SGD([weight])], saved)
    assert weight.grad._values().tolist() == [1, 2, 3]
    assert weight.grad.to_dense().tolist() == [2, 0, 4, 0]


def test_the_settings_of_the_process():
    record = decode_record(bytes.fromhex(GOLDEN["process_settings"]))
    assert record.switches == {"cudnn_benchmark": True, "fp32_precision": "cuda.matmul=tf32"}
    assert record.environment == {"STAGE": "late", "WARM_UP": None}
