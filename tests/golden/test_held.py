"""The stored forms of a trainer's further state and of a job's identity.

`python -m tests.golden.test_held` writes the newest.
"""

import json
import random
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import torch
from torch import nn
from torch.utils.data import Subset, TensorDataset

from unbroken.core.codec.digest import text_digest
from unbroken.core.journal.records import Piece
from unbroken.core.ports import SystemClock
from unbroken.state.discovery.decoder import Decoder
from unbroken.state.discovery.graph import ObjectGraph
from unbroken.state.flatten import flatten, view
from unbroken.state.parts import Parts
from unbroken.training.own_loops.held.held_state import HeldState
from unbroken.training.own_loops.held.record import decode_record
from unbroken.training.own_loops.held.roots import Roots
from unbroken.training.own_loops.identity.data import DataSketcher, Sketch
from unbroken.training.own_loops.identity.job import Identity, Job, JobCheck

FORMS = ("held.json", "held2.json", "held3.json")
DATASET = "held_dataset.json"
SELECTION = "selection.json"


def script(token):
    model, teacher = nn.Linear(2, 1), nn.Linear(2, 1)
    callback = SimpleNamespace(
        teacher=teacher, mask=torch.ones(2), averages=None, count=0, dice=random.Random(0)
    )
    callback.request = {"token": token, "step": 0}
    parts = Parts(models={"": model}, optimizers={"": torch.optim.SGD(model.parameters())})
    return callback, HeldState(
        parts, lambda: Roots({"Callback": callback}), torch.device("cpu"), SystemClock()
    )


def identity():
    rows = [
        {
            "ids": [i, i + 1],
            "text": f"row {i}",
            "file": f"/data/{i}.jpg",
            "x": torch.full((5,), i / 4),
        }
        for i in range(8)
    ]
    weights = flatten(
        {"weight": torch.arange(6.0).reshape(2, 3)}, "/model/parameters", kind="parameter"
    )
    return JobCheck(
        Job(rows, "c4", "org/model"),
        "run",
        lambda: weights,
        SystemClock(),
        continues=False,
        has_loaded=False,
    )


def write():
    callback, held = script("old")
    held.begin()
    callback.request["step"] = 7
    callback.teacher.weight.data.fill_(3)
    callback.averages, callback.count = {"a": (torch.tensor([1.5]), 2)}, 7
    held.scan({})
    pieces = msgspec.msgpack.encode([(item.piece, view(item)) for item in held.items()])
    Path(__file__).with_name(FORMS[-1]).write_text(
        json.dumps(
            {"pieces": pieces.hex(), "record": held.record().hex(), "job": identity().stored.hex()},
            indent=1,
        )
        + "\n"
    )


def stored(name, form=FORMS[0]):
    return bytes.fromhex(json.loads(Path(__file__).with_name(form).read_text())[name])


@pytest.mark.parametrize("form", FORMS)
def test_held_state_that_a_release_has_stored_is_restored(form):
    callback, held = script("new")
    pieces = msgspec.msgpack.decode(stored("pieces", form), type=list[tuple[Piece, bytes]])
    held.restore({piece.pointer: (piece, data) for piece, data in pieces})
    held.resume(stored("record", form), is_resharded=False)
    held.settle()
    assert (callback.teacher.weight.tolist(), callback.averages, callback.count) == (
        [[3, 3]],
        {"a": (1.5, 2)},
        7,
    )
    assert callback.request == {"token": "new", "step": 0 if form in FORMS[:2] else 7}
    assert not held.mismatch


def script_with_a_dataset():
    model, callback = nn.Linear(2, 1), SimpleNamespace(problems=TensorDataset(torch.zeros(2)))
    parts = Parts(models={"": model}, optimizers={"": torch.optim.SGD(model.parameters())})
    roots = Roots({"Callback": callback}, datasets=lambda: [callback.problems])
    return callback, HeldState(parts, lambda: roots, torch.device("cpu"), SystemClock())


def write_dataset():
    callback, held = script_with_a_dataset()
    held.begin()
    callback.problems = TensorDataset(torch.tensor([4.0, 5.0, 6.0]))
    held.scan({})
    pieces = msgspec.msgpack.encode([(item.piece, view(item)) for item in held.items()])
    text = json.dumps({"pieces": pieces.hex(), "record": held.record().hex()}, indent=1)
    Path(__file__).with_name(DATASET).write_text(text + "\n")


def test_a_stored_dataset_that_training_has_built_is_restored():
    callback, held = script_with_a_dataset()
    pieces = msgspec.msgpack.decode(stored("pieces", DATASET), type=list[tuple[Piece, bytes]])
    held.restore({piece.pointer: (piece, data) for piece, data in pieces})
    held.resume(stored("record", DATASET), is_resharded=False)
    held.settle()
    assert callback.problems.tensors[0].tolist() == [4, 5, 6]
    assert not held.mismatch


def test_the_same_job_has_the_identity_that_a_release_has_stored():
    """Another hash would stop every existing run as another job."""
    now, released = (
        msgspec.msgpack.decode(data, type=Identity) for data in (identity().stored, stored("job"))
    )
    now.rows.indices = now.rows.whole = None  # these were added later
    for column in now.rows.columns.values():
        column.exact = []
    assert now == released
    assert identity().digest == text_digest(stored("job", FORMS[1]).hex())[:16]


def selection(first):
    rows = TensorDataset(torch.arange(12))
    return DataSketcher(Subset(rows, range(first, 12, 3)), SystemClock())


def write_selection():
    text = json.dumps({"rows": msgspec.msgpack.encode(selection(0).sketch).hex()}, indent=1)
    Path(__file__).with_name(SELECTION).write_text(text + "\n")


def test_a_stored_selection_of_rows_is_told_from_another_one():
    sketch = msgspec.msgpack.decode(stored("rows", SELECTION), type=Sketch)
    assert sketch.lengths == [4, 12]
    assert [selection(first).judge(sketch) for first in (0, 1)] == ["same", "resplit"]


def test_replaced_layers_and_unfrozen_tensors_are_read():
    record = decode_record(
        b"\x82\xadrequires_grad\x81\xa5scale\xc3\xa6layers\x81\xa7model.1\xa6ReLU()"
    )
    assert (record.requires_grad, record.layers) == ({"scale": True}, {"model.1": "ReLU()"})


def test_the_count_of_added_hooks_is_read():
    assert decode_record(b"\x81\xa5hooks\x81\xachooks.lambda\x01").hooks == {"hooks.lambda": 1}


def test_the_mode_of_a_teacher_is_read():
    assert decode_record(b"\x81\xa5modes\x81\xa7teacher\xc2").modes == {"teacher": False}


def test_the_nodes_that_name_code_are_read():
    graph, layer = ObjectGraph(), torch.nn.Tanh()
    graph.register("layer", layer)
    decoder = Decoder(graph, [], torch.device("cpu"))
    assert decoder.value(["new", 0, "code", "torch", "cos"], None) is torch.cos
    method = ["method", ["known", "layer"], "torch.nn.modules.activation", "Tanh.forward"]
    assert decoder.value(["new", 1, *method], None) == layer.forward


if __name__ == "__main__":
    write_selection()
    write()
    write_dataset()
