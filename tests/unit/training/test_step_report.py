"""The fixed-size step report of a large job, on simulated ranks."""

import math
from types import SimpleNamespace

import pytest

from unbroken.training.step.facts import Flags, bits
from unbroken.training.step_report import StepReport, add_reports, gather_reports


def added(reports):
    """Return the total, and the bytes of each collective of one rank."""
    sent = []

    def exchange(rank, act):
        return SimpleNamespace(rank=rank, world_size=len(reports), device="cpu", all_reduce=act)

    for rank, one in enumerate(reports):
        add_reports(exchange(rank, lambda tensor, _: sent.append(tensor)), one)
    total = add_reports(exchange(0, lambda tensor, _: tensor.copy_(sum(sent))), reports[0])
    return total, [tensor.nbytes for tensor in sent[: len(sent) // len(reports)]]


def report(rank, loss):
    flags = Flags(stop=rank == 1, snapshot_next=rank == 0, poisoned=7 * (rank == 700))
    return StepReport((f"{rank:032x}",), rank, "" if loss is None else bits(loss), rank == 9, flags, rank == 2)


@pytest.mark.parametrize("world_size", [2, 1024])
def test_one_collective_of_constant_size_gives_what_a_gather_gives(world_size):
    reports = [report(rank, (rank - 600) / 8 if rank else None) for rank in range(world_size)]
    total, sizes = added(reports)
    assert total[1:] == gather_reports(SimpleNamespace(share=lambda *_: reports), reports[0])[1:]
    assert (sizes, len(total.units)) == ([664], 1)
    assert added(reports[::-1])[0].units != total.units, "the digest covers which rank had which batch"


@pytest.mark.parametrize(
    ("losses", "expected"),
    [((1e300, 1e-300, -1e300, 0.0), "1e-300"), ((1.7e308, 1.7e308), "inf"), ((1.0, -math.inf), "-inf"), ((math.nan, 1.0), "nan")],
)
def test_losses_of_any_size_are_added(losses, expected):
    assert str(added([report(rank, loss) for rank, loss in enumerate(losses)])[0].loss_sum) == expected
