"""Wrapper tensor subclasses, false aliases and state that an object serialises itself."""

import io
import pickle
from types import SimpleNamespace

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard

import unbroken
from tests.rigs.fake_world import fake_world
from tests.rigs.odd_tensors import Wrapper, quantized, transparent
from tests.rigs.step_rank import CPU, raw
from unbroken.core.codec.digest import digest, state_root
from unbroken.core.errors import LayoutMismatch
from unbroken.integrations.dcp import StorageReader, StorageWriter
from unbroken.state import portable, tensors
from unbroken.state.parts import Parts
from unbroken.state.rng import RngState
from unbroken.state.training_state import TrainingState
from unbroken.state.tree import flatten, load_into, rebuild


def shard(parameter, part):
    return DTensor.from_local(
        part,
        parameter.device_mesh,
        parameter.placements,
        shape=parameter.shape,
        stride=parameter.stride(),
    )


def stack_of(wrap=None, **parts):
    model = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False))
    is_sharded = torch.distributed.is_initialized()
    if is_sharded:
        fully_shard(model)
    for layer in model if wrap else ():
        if is_sharded:
            layer.weight._local_tensor = wrap(layer.weight.to_local().shape)
        else:
            layer.weight = nn.Parameter(wrap((4, 4)))
    return TrainingState(
        Parts({"": model}, {"": torch.optim.SGD(model.parameters())}, **parts), RngState(1, CPU)
    )


def as_pieces(items):
    return {item.piece.pointer: (item.piece, raw(item)) for item in items}


def pieces_of(stack):
    return as_pieces(stack.collect({}, {"step": 1}, {}))


def values(stack):
    return [
        getattr(parameter, "_local_tensor", parameter).detach() + 0
        for parameter in stack.parameters().values()
    ]


def assert_round_trip(wrap):
    saved, fresh = stack_of(wrap), stack_of(wrap)
    pieces = pieces_of(saved)
    fresh.restore(pieces, own_streams=True)
    assert all(map(torch.equal, values(fresh), values(saved)))
    return pieces


@pytest.mark.parametrize("wrap", [transparent, quantized])
def test_wrapped_weights_are_restored_in_place(wrap):
    assert_round_trip(wrap)


def test_wrapped_shards_of_one_shape_stay_apart_and_keep_their_boxes():
    with fake_world(1, 2):
        piece, _ = assert_round_trip(transparent)["/model/parameters/1.weight"]
    assert (piece.dtype, piece.offsets, piece.global_shape) == ("float32", (2, 0), (4, 4))


def test_quantized_shards_fit_only_their_own_box():
    with fake_world(1, 2):
        pieces = assert_round_trip(quantized)
    with (
        fake_world(0, 2),
        pytest.raises(LayoutMismatch, match="Resume on the mesh that saved them"),
    ):
        stack_of(quantized).restore(pieces, own_streams=True)


@pytest.mark.parametrize("is_sharded", [False, True])
def test_a_scale_computed_from_the_old_weights_is_dropped(is_sharded):
    def check():
        stack = stack_of(transparent)
        weight = stack.parameters()["0.weight"]
        weight = getattr(weight, "_local_tensor", weight)
        weight._precomputed_scale = torch.ones(())
        pieces = pieces_of(stack)
        assert weight._precomputed_scale is not None
        stack.restore(pieces, own_streams=True)
        assert weight._precomputed_scale is None

    with fake_world(0, 2) if is_sharded else torch.no_grad():
        check()


def moments(stack):
    return stack.parts.optimizers[""].state[stack.parameters()["0.weight"]]


def test_quantized_moments_come_back_as_their_class_and_export_as_data():
    saved, fresh = stack_of(), stack_of()
    moments(saved)["mean"] = quantized((4, 4))
    pieces = pieces_of(saved)
    fresh.restore(pieces, own_streams=True)
    mean = moments(fresh)["mean"]
    assert (type(mean), mean.note) == (Wrapper, "signed") and torch.equal(
        mean + 0, moments(saved)["mean"] + 0
    )
    exported = portable._plain(rebuild(pieces, "/optimizer/state"))
    assert torch.equal(exported["0.weight"]["mean"]["inner"]["codes"], mean.codes)


@pytest.mark.parametrize("kind", ["quantized", "rows", "columns", "whole", "list"])
def test_sharded_moments_unlike_their_parameter_are_saved_per_rank(kind):
    with fake_world(1, 2):
        saved, fresh = stack_of(), stack_of()
        parameter = saved.parameters()["0.weight"]
        moments(saved)["odd"] = before = {
            "quantized": lambda: shard(parameter, quantized((2, 4))),
            "rows": lambda: DTensor.from_local(torch.rand(2, 1), parameter.device_mesh, [Shard(0)]),
            "columns": lambda: DTensor.from_local(
                torch.rand(1, 4), parameter.device_mesh, [Replicate()]
            ),
            "whole": lambda: torch.rand(4, 4),
            "list": lambda: [shard(parameter, torch.rand(2, 4))],
        }[kind]()
        pieces = pieces_of(saved)
        fresh.restore(pieces, own_streams=True)
        after = moments(fresh)["odd"]
        assert pieces_of(fresh) == pieces
        before, after = (before[0], after[0]) if kind == "list" else (before, after)
        assert (type(after), after.shape, getattr(after, "placements", ())) == (
            type(before),
            before.shape,
            getattr(before, "placements", ()),
        )
        assert {piece.scope for pointer, (piece, _) in pieces.items() if "/odd" in pointer} == {
            "rank"
        }
    with (
        fake_world(0, 2),
        pytest.raises(LayoutMismatch, match="the state of SGD is quantized or factored"),
    ):
        stack_of().restore(pieces, own_streams=True)


@pytest.mark.parametrize(
    ("rows", "is_per_rank"), [(4, False), (63, False), (64, False), (127, True)]
)
def test_all_ranks_agree_on_whether_torchao_quantizes_any_shard(rows, is_per_rank):
    with fake_world(1, 2):  # of 127 rows, this rank has too few to be quantized
        model = fully_shard(nn.Linear(64, rows, bias=False))
        optimizer = torch.optim.SGD(model.parameters())
        optimizer._subclass_zeros, optimizer.block_size = None, 256
        optimizer.state[model.weight]["mean"] = torch.zeros_like(model.weight)
        pieces = pieces_of(TrainingState(Parts({"": model}, {"": optimizer}), RngState(1, CPU)))
    assert ("/rank_optimizer" in pieces, "/optimizer/state/weight/mean" in pieces) == (
        is_per_rank,
        not is_per_rank,
    )


def test_a_wrapper_in_any_state_is_filled_in_place():
    saved, target = quantized((3,)), quantized((3,))
    live = {"w": target}
    load_into(as_pieces(flatten({"w": saved})), live)
    assert live["w"] is target and torch.equal(target + 0, saved + 0)


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_dcp_stores_the_values_of_transparent_wrappers_and_names_a_way_for_others(tmp_path):
    saved, live = ({name: transparent((3,)) for name in "ab"} for _ in range(2))
    dcp.save(saved, storage_writer=StorageWriter(tmp_path, step=1))
    dcp.load(live, storage_reader=StorageReader(tmp_path))
    assert all(torch.equal(live[name].plain, saved[name].plain) for name in "ab")
    with pytest.raises(dcp.CheckpointException, match="a trainer callback or a Store"):
        dcp.save({"a": quantized((3,))}, storage_writer=StorageWriter(tmp_path, step=2))


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("wrap", [transparent, quantized])
def test_start_from_takes_the_wrapped_weights_of_another_run(tmp_path, wrap):
    def start(name, **options):
        stack = stack_of(wrap)
        stack.parameters()["0.weight"]._precomputed_scale = torch.ones(())
        run = unbroken.follow(
            tmp_path / name,
            model=stack.parts.models[""],
            optimizer=stack.parts.optimizers[""],
            **options,
        )
        list(run.steps(0))
        return stack

    old, new = start("old"), start("new", start_from=str(tmp_path / "old"))
    assert all(map(torch.equal, values(new), values(old)))
    assert new.parameters()["0.weight"]._precomputed_scale is None


def test_an_alias_with_other_values_is_refused_when_it_first_appears(monkeypatch):
    stack = stack_of(extras={"tied": [one := torch.ones(3), one.detach()]})
    monkeypatch.setattr(
        tensors,
        "view_key",
        lambda tensor: (
            (tensor.shape,) if tensor.dim() == 1 and tensor.is_floating_point() else None
        ),
    )
    assert pieces_of(stack)["/extras/tied/1"][0].dtype == "alias"
    stack.parts.extras["other"] = torch.zeros(3)
    with pytest.raises(
        TypeError, match=r"/extras/other: .* has the address of /extras/tied/0 but other values"
    ):
        pieces_of(stack)


def test_the_addresses_in_a_pickle_of_tensors_do_not_change_the_state_root():
    def root(value):
        return state_root(
            (item.piece, digest(raw(item)))
            for item in flatten({"a": value}, "/x", kind="module_state")
        )

    one, other = torch.ones(2), torch.ones(2)
    assert pickle.dumps(one) != pickle.dumps(other)
    assert root(pickle.dumps(one)) == root(pickle.dumps(other))
    assert root(pickle.dumps(1)) != root(pickle.dumps(2))


def test_a_pickle_among_the_extras_stays_in_the_root_unless_an_object_makes_it():
    def root(value):
        return state_root(
            (item.piece, digest(raw(item)))
            for item in flatten({"a": value}, "/extras", kind="extra")
        )

    def maker(tensor):
        return SimpleNamespace(
            state_dict=lambda: {"scales": pickle.dumps(tensor)}, load_state_dict=lambda _: None
        )

    one, other = torch.ones(2), torch.ones(2)
    assert root(pickle.dumps(one)) != root(pickle.dumps(other))
    assert root(maker(one)) == root(maker(other))


def test_a_byte_stream_keeps_its_position():
    stream = io.BytesIO(b"abc")
    stream.read(1)
    assert rebuild(as_pieces(flatten(stream))).read() == b"bc"


@pytest.mark.parametrize("name", ["extras", "rank_extras"])
@pytest.mark.parametrize(
    ("first", "later"),
    [
        (0.0, torch.tensor(2.0)),
        (torch.zeros(()), 2.0),
        ([], torch.ones(2)),
        (torch.zeros(0), torch.ones(2)),
        (0, [1]),
        ([0], None),
    ],
)
def test_an_extra_may_change_its_type_during_training(name, first, later):
    saved, fresh = stack_of(**{name: {"total": first}}), stack_of(**{name: {"total": first}})
    getattr(saved.parts, name).update(total=later, added=torch.ones(1))
    pieces = pieces_of(saved) | as_pieces(flatten(saved.naming(), "/naming", role="recorded"))
    fresh.restore(pieces, own_streams=True)
    assert repr(getattr(fresh.parts, name)) == repr(getattr(saved.parts, name))


def test_a_rank_extra_that_the_script_has_added_is_named_before_anything_changes():
    pieces, fresh = (
        pieces_of(stack_of(rank_extras={"a": torch.ones(1)})),
        stack_of(rank_extras={"a": torch.ones(1), "b": 0}),
    )
    before = values(fresh)
    with pytest.raises(LayoutMismatch, match=r"missing in the checkpoint: rank_extras\.b"):
        fresh.restore(pieces, own_streams=True)
    assert all(map(torch.equal, values(fresh), before))
