"""What the ranks had computed of a step when a failure ended it, as the journal stores it.

The restart repeats that step, and compares its batch and loss with these to verify the resume.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from unbroken.core.journal.events import INTERRUPTED
from unbroken.core.journal.records import EventRecord, Record, parse

MAX_RANKS = 16
"""Only the first ranks are asked, so that the journal does not grow with the job."""


class PartialStep(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The first results of one rank in an unfinished step. An unknown result is "".

    Attributes:
        batch: The digest of its first micro-batch.
        loss: The bits of the scalar with which its first backward pass began.
    """

    rank: int
    batch: str = ""
    loss: Annotated[str, Meta(pattern="^([0-9a-f]{16})?$")] = ""


def interrupted_event(step: int, ranks: Iterable[PartialStep]) -> EventRecord:
    return INTERRUPTED.record(step, {"ranks": msgspec.to_builtins(list(ranks))})


def partial_steps(records: Iterable[Record], step: int) -> tuple[PartialStep, ...]:
    """Return what a generation's records have of one interrupted step, in rank order."""
    by_rank: dict[int, PartialStep] = {}
    for record in records:
        if isinstance(record, EventRecord) and (record.name, record.step) == (
            INTERRUPTED.name,
            step,
        ):
            ranks = parse(record.facts.get("ranks"), list[PartialStep]) or ()
            by_rank |= {one.rank: one for one in ranks if 0 <= one.rank < MAX_RANKS}
    return tuple(by_rank[rank] for rank in sorted(by_rank))
