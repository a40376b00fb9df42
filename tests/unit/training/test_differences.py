"""Which state each rank saves for itself, with ranks as threads."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from tests.rigs.step_rank import CPU, raw
from tests.rigs.thread_exchange import all_ranks
from unbroken.core.codec.digest import MODULUS
from unbroken.core.errors import LayoutMismatch
from unbroken.snapshot.capture.copying import fingerprints
from unbroken.state import per_rank
from unbroken.state.flatten import flatten
from unbroken.state.parts import Parts
from unbroken.state.rng import RngState
from unbroken.state.training_state import TrainingState
from unbroken.training.differences.comparison import Differences

RANKS = 3


class Rank:
    """A body in a DDP wrapper and a head outside it. All ranks start equal."""

    def __init__(self, exchange, hooks=(), group_size=RANKS):
        self.number = exchange.rank
        self.body, self.head = nn.Linear(2, 2), nn.Linear(2, 2)
        self.optimizer = torch.optim.SGD(
            [*self.body.parameters(), *self.head.parameters()], momentum=0.9
        )
        for parameter in self.optimizer.param_groups[0]["params"]:
            self.optimizer.state[nn.init.ones_(parameter)]["momentum_buffer"] = torch.ones_like(
                parameter
            )
        self.extras = {
            "losses": [],
            "best": 1.0,
            "ema": {"large": torch.ones(5000), "small": torch.ones(1)},
        }
        parts = Parts(
            {"body": self.body, "head": self.head},
            {"": self.optimizer},
            extras={"own": self.extras},
        )
        self.stack = TrainingState(parts, RngState(0, CPU))
        group = SimpleNamespace(size=lambda: group_size)
        wrapper = SimpleNamespace(
            module=self.body, process_group=group, parameters_to_ignore=set(), _comm_hooks=hooks
        )
        self.differences = Differences(self.stack)
        self.differences.begin(exchange, [wrapper])

    def items(self):
        return self.stack.collect({}, {}, {})

    def compare(self):
        self.differences.compare_live(self.items())
        return self.differences.separate

    def stored(self, **options):
        return self.differences.as_stored(self.items(), **options)


def after(change, result=Rank.compare, **options):
    """Return the result on each rank after `change` on the last one."""

    def act(exchange):
        rank = Rank(exchange, **options)
        if rank.number == RANKS - 1:
            change(rank)
        return result(rank)

    return all_ranks(RANKS, act)


def test_equal_state_is_stored_as_it_is():
    def pieces(rank):
        assert not rank.compare()
        return [item.piece for item in rank.stored()] == [item.piece for item in rank.items()]

    assert all(after(lambda rank: None, pieces))


@pytest.mark.parametrize(
    ("change", "groups"),
    [
        (lambda rank: rank.head.weight.data.add_(1), {"/model/parameters/head/weight"}),
        (
            lambda rank: rank.optimizer.state[rank.head.bias]["momentum_buffer"].add_(1),
            {"/optimizer/state/head.bias"},
        ),
        (
            lambda rank: rank.optimizer.state.pop(rank.body.bias),
            {"/optimizer/state", "/optimizer/state/body.bias"},
        ),
        (lambda rank: rank.extras["losses"].append(0.5), {"/extras/own/losses"}),
        (lambda rank: rank.extras["ema"]["small"].add_(1), {"/extras/own/ema"}),
        (lambda rank: rank.extras["ema"]["large"].add_(1), {"/extras/own/ema/large"}),
        (lambda rank: rank.head.eval(), {"/model/modes"}),
        (lambda rank: rank.body.weight.data.add_(1), set()),
        (lambda rank: rank.optimizer.state[rank.body.bias]["momentum_buffer"].add_(1), set()),
    ],
)
def test_only_what_differs_is_separated_and_never_the_values_of_replicas(change, groups):
    assert after(change) == [groups] * RANKS


def post_localSGD_hook(): ...


@pytest.mark.parametrize("options", [{"group_size": 1}, {"hooks": [(post_localSGD_hook, None)]}])
def test_a_wrapper_that_does_not_keep_all_ranks_equal_is_not_trusted(options):
    assert (
        after(lambda rank: rank.body.weight.data.add_(1), **options)
        == [{"/model/parameters/body/weight"}] * RANKS
    )


def test_only_known_replicas_can_be_corrupt():
    def replicated(rank):
        pieces = [
            item.piece
            for item in rank.stored()
            if item.piece.kind in ("parameter", "optimizer_state")
        ]
        return {piece.pointer for piece in pieces if rank.differences.is_replicated(piece)}

    found = after(lambda rank: None, replicated)[0]
    assert len(found) == 4 and all("body" in pointer for pointer in found)


@pytest.mark.parametrize("step", [0, 1])
def test_the_terms_of_a_snapshot_cancel_unless_it_holds_a_new_difference(step):
    terms = after(
        lambda rank: rank.extras.update(best=1.0 + step),
        lambda rank: rank.differences.term(fingerprints(rank.stored())),
    )
    assert bool(sum(terms) % MODULUS) == bool(step)


def test_a_rank_reads_its_own_pieces_and_only_those_of_the_first_rank_that_it_had():
    def snapshot(rank):
        if rank.number == 0:
            rank.extras["only here"] = torch.ones(5000)
        rank.compare()
        return [(item.piece, raw(item)) for item in rank.stored()], {
            item.piece.pointer: raw(item) for item in rank.items()
        }

    ranks = after(lambda rank: rank.head.weight.data.add_(1), snapshot)
    logical = [(piece, data) for piece, data in ranks[0][0] if piece.scope == "logical"]
    for stored, live in ranks:
        own = [(piece, data) for piece, data in stored if piece.scope == "rank"]
        is_shared = per_rank.shares_with_first(own)
        read = [*(found for found in logical if is_shared(found[0])), *own]
        assert {piece.pointer: data for piece, data in read if piece.role == "restored"} == live
        with pytest.raises(
            LayoutMismatch,
            match=r"head/weight\), which cannot be divided among 4. Resume on 3 ranks",
        ):
            per_rank.require_same_ranks(per_rank.read_record(own), RANKS, 4)


def test_a_cautious_snapshot_keeps_small_extras_per_rank_without_a_comparison():
    def own(rank):
        return {
            item.piece.pointer for item in rank.stored(cautious=True) if item.piece.scope == "rank"
        }

    first, *_, last = after(lambda rank: rank.extras.update(best=0.5), own)
    assert "/extras/own/best" in last - first
    assert not any(
        pointer.startswith(("/extras/own/ema/large", "/optimizer", "/model/parameters"))
        for pointer in last
    )


def test_nothing_is_separated_while_one_rank_cannot_be_stored():
    def compare(rank):
        return rank.differences.compare_live(
            None if rank.number else rank.items()
        ), rank.differences.separate

    assert after(lambda rank: None, compare) == [(False, set())] * RANKS


@pytest.mark.parametrize("built", [{"ema": None}, {}])
def test_a_new_rank_does_without_an_object_that_only_the_first_rank_has(built):
    def stack_of(extras):
        model = nn.Linear(2, 2)
        return TrainingState(
            Parts({"": model}, {"": torch.optim.SGD(model.parameters())}, extras={"own": extras}),
            RngState(0, CPU),
        )

    first, extras = stack_of({"ema": nn.Linear(2, 2), "total": 0.0}), built | {"total": 0.0}
    first.parts.extras["own"]["total"] = torch.tensor(2.0)
    items = [
        *first.collect({}, {"step": 1}, {}),
        *flatten(first.naming(), "/naming", role="recorded"),
    ]
    stack_of(extras).restore(
        {item.piece.pointer: (item.piece, raw(item)) for item in items}, own_streams=False
    )
    assert extras == {"ema": None, "total": 2.0}
