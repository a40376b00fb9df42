"""Compare the attached job with the plain command, by the lines that the script prints."""

from __future__ import annotations

import re
import statistics
from collections.abc import Mapping
from itertools import product
from typing import NamedTuple

from msgspec.structs import replace

from unbroken.checkpoint.certificate.certify import OWN_ORDER, Certificate

_ROW = re.compile(r"rank (\d+) step (\d+) state (\w+) loss (\S+) samples ([\d ]+)\n")


class Row(NamedTuple):
    """One rank's line for a step. `state` is the checksum from before the step's update."""

    state: str
    loss: str
    samples: str


Rows = Mapping[tuple[int, int], Row]
"""Rows by step and rank."""


def read_rows(output: str) -> Rows:
    """Return the rows in a job's output. A repeated step replaces its earlier attempt."""
    return {(int(step), int(rank)): Row(*row) for rank, step, *row in _ROW.findall(output)}


def mean_losses(rows: Rows, steps: int) -> list[float]:
    """Return the mean over the ranks for each of the first steps."""
    losses: dict[int, list[float]] = {}
    for (step, _), row in sorted(rows.items()):
        losses.setdefault(step, []).append(float(row.loss))
    return [statistics.fmean(of_ranks) for of_ranks in losses.values()][:steps]


def compare(certificate: Certificate, attached: Rows, plain: Rows) -> Certificate:
    """Add the claims that need a reference to the attached job's own certificate."""
    places = list(product(range(1, certificate.steps + 1), range(certificate.world_sizes[0])))
    problems: dict[str, str] = {}
    for (step, rank), name in product(places, Row._fields):
        ours, theirs = (getattr(rows.get((step, rank)), name, None) for rows in (attached, plain))
        if ours is None or ours != theirs:
            problems.setdefault(
                name,
                f"step {step}: rank {rank} has {name} {ours}, and the plain command has {theirs}",
            )
    used = [one for place in places if place in attached for one in attached[place].samples.split()]
    if len(set(used)) < len(used):
        problems.setdefault("samples", "a sample was used twice")
    return replace(
        certificate,
        certified=certificate.certified and not problems,
        grade="exact" if certificate.grade == "sequence" and not problems else certificate.grade,
        losses_equal="loss" not in problems,
        state_root_equal="state" not in problems,
        samples_exactly_once="samples" not in problems,
        differences=[text for text in certificate.differences if text != OWN_ORDER],
        problems=[*certificate.problems, *problems.values()],
    )
