"""The demo compares an attached job with the plain command by the lines that its script prints."""

import ast

import pytest

from unbroken.checkpoint.certificate.certify import OWN_ORDER, Certificate
from unbroken.cli.demo.comparison import compare, mean_losses, read_rows
from unbroken.cli.demo.job import write_script


def line(step, rank, loss=None, state="00c0ffee", samples=None):
    loss = loss or 1 / (step + rank)
    samples = samples or f"{4 * step + 2 * rank} {4 * step + 2 * rank + 1}"
    return f"rank {rank} step {step} state {state} loss {loss!r} samples {samples}\n"


def output(*steps):
    return "".join(line(step, rank) for step in steps for rank in (0, 1))


def compared(attached, plain=None, certified=True, grade="sequence"):
    certificate = Certificate(
        certified=certified,
        grade=grade,
        steps=3,
        generations=2,
        world_sizes=[2, 2],
        steps_lost_total=1,
        losses_equal=None,
        state_root_equal=None,
        samples_exactly_once=None,
        superseded_equal=True,
        fell_back=False,
        condemned=[],
        differences=[OWN_ORDER, "another limit"],
        problems=[],
        num_checkpoints=1,
        final_step=3,
        final_root="ab" * 32,
    )
    return compare(certificate, read_rows(attached), read_rows(plain or output(1, 2, 3, 4)))


def claims(certificate):
    return certificate.losses_equal, certificate.state_root_equal, certificate.samples_exactly_once


def test_only_the_last_attempt_of_a_step_counts():
    flipped = line(2, 1, loss=9.0, state="0badf00d")
    found = compared(output(1) + flipped + "unbroken: Resumed from step 1.\n" + output(2, 3))
    assert (found.certified, found.grade, found.problems) == (True, "exact", [])
    assert claims(found) == (True, True, True)
    assert found.differences == ["another limit"]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"loss": 1 / 3 + 1e-16}, (False, True, True)),
        ({"state": "00c0ffef"}, (True, False, True)),
        ({"samples": "4 11"}, (True, True, False)),
    ],
)
def test_one_difference_on_one_rank_is_named(change, expected):
    found = compared(output(1, 2, 3) + line(2, 1, **change))
    assert (found.certified, found.grade, claims(found)) == (False, "sequence", expected)
    assert "step 2" in found.problems[0] and "rank 1" in found.problems[0]


def test_a_sample_that_both_commands_use_twice_is_not_used_once():
    twice = output(1, 2, 3) + line(2, 1, samples="4 11")
    assert claims(compared(twice, twice)) == (True, True, False)


@pytest.mark.parametrize(
    ("attached", "plain"), [(output(1, 3), None), (output(1, 2, 3), output(1, 2)), ("", "\n")]
)
def test_a_missing_step_proves_nothing(attached, plain):
    found = compared(attached, plain)
    assert not found.certified and claims(found) == (False, False, False)


@pytest.mark.parametrize(("certified", "grade"), [(False, "none"), (True, "inexact")])
def test_equal_output_does_not_raise_a_lower_grade(certified, grade):
    found = compared(output(1, 2, 3), certified=certified, grade=grade)
    assert (found.certified, found.grade) == (certified, grade)


def test_the_curve_has_the_mean_over_the_ranks():
    assert mean_losses(read_rows(output(1, 2, 3)), 2) == [(1 + 1 / 2) / 2, (1 / 2 + 1 / 3) / 2]


def test_the_script_and_its_modules_do_not_import_unbroken(tmp_path):
    write_script(tmp_path)
    nodes = [
        node for path in tmp_path.rglob("*.py") for node in ast.walk(ast.parse(path.read_text()))
    ]
    imported = {node.module for node in nodes if isinstance(node, ast.ImportFrom)}
    imported |= {one.name for node in nodes if isinstance(node, ast.Import) for one in node.names}
    assert {"torch", "model", "text"} <= imported
    assert not [name for name in imported if name.startswith("unbroken")]
