"""Recomputed operators, known answers, and the evidence that names a rank."""

import contextlib
import random

import msgspec
import pytest
import torch
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from tests.rigs.faulty_kernels import Mixed, faulty, flip, huge, rounding, seed, stuck
from tests.rigs.thread_exchange import bits_of
from unbroken.training.integrity.known_answers import TRIALS, wrong_answers
from unbroken.training.integrity.recomputation import (
    OPERATORS,
    PRODUCTS,
    Recomputation,
    rounded_operators,
)
from unbroken.training.integrity.suspicion import QUIET_STEPS, RankCheck, Suspicion

CPU = torch.device("cpu")


@contextlib.contextmanager
def recomputing():
    recomputation = Recomputation(CPU)
    try:
        yield recomputation
    finally:
        recomputation.stop()


def mismatched(recomputation):
    return {name for name, count in zip(OPERATORS, recomputation.mismatches, strict=True) if count}


def gradients(call=lambda model, x: model(x)):
    torch.manual_seed(0)
    seed(0)
    model = Mixed()
    call(model, torch.randn(2, 8, 8)).backward()
    return bits_of([*(one.grad for one in model.parameters()), torch.get_rng_state()])


@pytest.mark.parametrize(
    "call",
    [
        Mixed.__call__,
        torch.autocast("cpu")(Mixed.__call__),
        lambda model, x: checkpoint(model, x, use_reentrant=False),
    ],
    ids=["plain", "autocast", "checkpoint"],
)
def test_a_checked_step_has_the_same_bits_and_no_mismatch(call):
    with recomputing() as check:
        found = gradients(call)
    assert {"mm", "addmm", "bmm", "convolution_backward", "gelu"} <= check.seen.keys()
    check.seen.clear()
    assert (found, mismatched(check), check.seen) == (gradients(call), set(), {})


@pytest.mark.parametrize(
    "name",
    [
        "mm",
        "convolution",
        "_scaled_dot_product_flash_attention_for_cpu_backward",
        "native_layer_norm",
        "silu",
    ],
)
def test_a_low_bit_in_any_kind_of_operator_is_found(name):
    with faulty(name, flip), recomputing() as check:
        gradients()
    assert mismatched(check) == {name}


def penalty(model, x):
    (slope,) = torch.autograd.grad(model(x.requires_grad_()).sum(), x, create_graph=True)
    return torch.autograd.grad(slope.square().sum(), model[0].weight)[0]


def counted(model, x):
    with FlopCounterMode(display=False) as counter:
        model(x)
    return torch.tensor(counter.get_total_flops())


@pytest.mark.parametrize(
    "call",
    [
        penalty,
        counted,
        torch.inference_mode()(lambda model, x: model(x)),
        lambda model, x: torch.vmap(torch.func.grad(lambda row: model(row).sum()))(x),
        lambda model, x: torch.func.jvp(model, (x,), (x,))[1],
        lambda model, x: model(x[:0]).sum().tanh(),
        lambda model, x: torch.view_as_real((x * 1j).conj() @ (x.T + 1j)),
    ],
    ids=[
        "double backward",
        "dispatch mode",
        "inference",
        "vmap",
        "forward mode",
        "empty",
        "complex",
    ],
)
@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_other_uses_of_the_dispatcher_keep_their_result(call):
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Tanh(), torch.nn.Linear(4, 2))
    x = torch.randn(3, 4)
    with recomputing() as check:
        found = call(model, x)
    assert torch.equal(found, call(model, x)) and not mismatched(check)


def test_calls_that_cannot_be_repeated_run_once():
    total = torch.ones(2, 2)
    with recomputing() as check:
        torch.addmm(total, torch.eye(2), torch.eye(2), out=total)
        assert torch.mm(torch.eye(2).to_sparse(), total).tolist() == [[2, 1], [1, 2]]
        torch.ones(2, 2, device="meta").softmax(0)
    assert mismatched(check) == set()


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("compiles_in_check", [False, True])
def test_a_compiled_model_is_checked_without_recompiling(compiles_in_check):
    torch.compiler.reset()
    layers = torch.nn.Sequential(
        torch.nn.Linear(8, 8, bias=False), torch.nn.GELU(), torch.nn.Linear(8, 8)
    )
    model = torch.compile(layers, fullgraph=True)
    x = torch.randn(4, 8)

    def step():
        return bits_of(torch.autograd.grad(model(x).sum(), list(layers.parameters())))

    with recomputing() if compiles_in_check else contextlib.nullcontext():
        expected = step()
    with torch.compiler.set_stance("fail_on_recompile"):
        with recomputing() as healthy:
            assert step() == expected
        with faulty("mm.out", flip), recomputing() as broken:
            step()
        assert step() == expected
    assert (mismatched(healthy), mismatched(broken)) == (set(), {"mm.out"})
    assert "gelu" not in healthy.seen, "the compiled code has run"


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_known_answers_are_exact_and_find_a_fault_that_never_varies(dtype):
    assert wrong_answers(dict.fromkeys(PRODUCTS, dtype), CPU, 1) == 0
    with faulty("bmm", stuck):
        assert wrong_answers({"bmm": dtype}, CPU, 2) == TRIALS


def test_rounding_is_no_wrong_answer():
    with faulty("mm", rounding):
        assert wrong_answers({"mm": torch.float32}, CPU, 1) == 0


def findings(rates, steps, seed=0):
    chance = random.Random(seed)
    suspicion = Suspicion()
    for step in range(1, steps + 1):
        if found := suspicion.add(
            step, [RankCheck({"mm": int(chance.random() < rate)}) for rate in rates]
        ):
            yield found


@pytest.mark.parametrize("world_size", [2, 3, 64])
@pytest.mark.parametrize("rate", [0.2, 1.0])
def test_a_rank_with_all_the_mismatches_is_named(world_size, rate):
    rates = [rate * (rank == 1) for rank in range(world_size)]
    assert next(found.ranks for found in findings(rates, 400) if found.ranks) == (1,)


@pytest.mark.parametrize("world_size", [2, 3, 16])
@pytest.mark.parametrize("rate", [0.005, 0.1, 1.0])
def test_a_nondeterministic_kernel_names_no_rank(world_size, rate):
    assert not any(
        found.ranks for seed in range(10) for found in findings([rate] * world_size, 300, seed)
    )


def test_one_mismatch_ends_in_a_rollback_without_a_name():
    suspicion = Suspicion()
    found = [
        suspicion.add(step, [RankCheck({"mm": int(step == 10)}), RankCheck({"mm": 0})])
        for step in range(10, 11 + QUIET_STEPS)
    ]
    assert (any(found[:-1]), found[-1].ranks, found[-1].first_step) == (False, (), 10)


def test_wrong_answers_on_most_ranks_blame_none():
    assert Suspicion().add(1, [RankCheck({}, 3), RankCheck({}, 3), RankCheck({})]) is None
    assert Suspicion().add(1, [RankCheck({}), RankCheck({}, 3), RankCheck({})]).ranks == (1,)


def odd_batch(world_size):
    return [RankCheck({"mm": 9 * (rank == 1)}) for rank in range(world_size)]


@pytest.mark.parametrize("world_size", [2, 8, 11, 16, 512])
def test_a_replayed_step_is_no_new_evidence(world_size):
    suspicion = Suspicion()
    for _ in range(30):
        assert suspicion.add(10, odd_batch(world_size), is_last=True).ranks == ()
        suspicion = msgspec.json.decode(msgspec.json.encode(suspicion), type=Suspicion)
    later = (suspicion.add(step, odd_batch(world_size)) for step in range(11, 20))
    assert next(filter(None, later)).ranks == (1,)


def test_the_evidence_of_an_earlier_release_still_counts():
    stored = '{"counts": {"mm": {"1": 3}}, "until": 42, "has_rolled_back": true}'
    assert msgspec.json.decode(stored, type=Suspicion).add(50, odd_batch(16)).ranks == (1,)


@pytest.mark.parametrize(("damage", "found"), [(rounding, set()), (huge, {"mm"})])
def test_products_with_atomics_are_compared_up_to_rounding(monkeypatch, damage, found):
    monkeypatch.setattr(torch.version, "hip", "7.0")
    on_rocm = rounded_operators(torch.device("cuda"))
    monkeypatch.setattr(f"{Recomputation.__module__}.rounded_operators", lambda _: on_rocm)
    with faulty("mm", damage, iter([True, False]).__next__), recomputing() as recomputation:
        torch.ones(8, 8) @ torch.ones(8, 8)
    assert mismatched(recomputation) == found
