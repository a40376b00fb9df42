"""Bring ranks together again after one of them has left out a batch, as a loop does that catches
"out of memory".

That rank is ahead from then on. Its loader ends first, and the collectives no longer match. Each
snapshot since holds the same lead, so a restart alone would fail in the same place.

Ranks at different batches may also be healthy, as in a loop that filters its batches and ends at a
fixed step. So positions are compared only after a mismatch, which the lead must explain.
"""

from __future__ import annotations

from typing import NamedTuple

from unbroken.checkpoint.reader import open_checked
from unbroken.core.errors import Damaged
from unbroken.core.journal.records import CommitEntry
from unbroken.diagnosis.ranks import subject
from unbroken.integrations.loops.position import decode_position
from unbroken.state import packing
from unbroken.state.rebuild import rebuild
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.collectives.together import on_rank_0, together
from unbroken.training.session.interval_tuner import MAX_QUIET_STEPS
from unbroken.training.session.session import Session

MAX_LEAD = 8
"""A rank that is more batches ahead leaves them out by habit, and would do so again."""

NUM_RECENT_CHECKPOINTS = 3
"""The job may go back to so many of the newest checkpoints, or else by up to `MAX_EPOCHS`."""

MAX_EPOCHS = 2

_POSITION_POINTER = "/loader/position"


class LoaderPosition(NamedTuple):
    """A rank has fetched `batches` from a loader of this `length`, in all epochs together."""

    batches: int
    length: int


class RankDrift(NamedTuple):
    """How the ranks of a restored snapshot differ.

    Attributes:
        lag: The batches by which this rank is behind the foremost.
        base: The step of the newest checkpoint from before they parted, if one is near enough.
    """

    description: str
    lag: int
    common_step: int | None


def find_rank_drift(session: Session, batches_per_step: int) -> RankDrift | None:
    """Return how the restored positions differ, if that explains a mismatch. Call on all ranks."""
    exchange, plan = session.exchange, session.generation.plan
    own = progress_of(session.generation.loader_state["position"])
    progress = exchange.share(own, LoaderPosition | None)
    # The journal lacks the quiet steps since the last meeting.
    num_lost = plan.last_step - plan.step + MAX_QUIET_STEPS + 1
    if own is None or not explains_mismatch(progress, num_lost * batches_per_step):
        return None
    batches = [one.batches for one in progress]
    foremost, lead = max(batches), max(batches) - min(batches)
    ahead = [rank for rank, count in enumerate(batches) if count == foremost]
    description = f"{subject(ahead, 'has', 'have')} left out {lead} batch{'es' * (lead > 1)}"
    common_step = _last_common_step(session, earliest=foremost - MAX_EPOCHS * own.length)
    return RankDrift(description[0].lower() + description[1:], foremost - own.batches, common_step)


def explains_mismatch(progress: list[LoaderPosition | None], reach: int) -> bool:
    """Return True if a small lead has made equally long loaders end at different steps.

    `reach` is the most batches that a rank may have fetched between the snapshot and the failure.
    """
    measured = [rank for rank in progress if rank is not None]
    if len(measured) < len(progress) or len({rank.length for rank in measured}) > 1:
        return False
    behind, ahead = min(measured), max(measured)
    until_end = -behind.batches % behind.length
    lead = ahead.batches - behind.batches
    return 0 < lead <= MAX_LEAD and until_end <= lead + reach


def progress_of(position: bytes) -> LoaderPosition | None:
    """Return the place in the first loader that a saved loop reads, if that has a length."""
    for cursor in packing.decode(decode_position(position).cursors):
        for loader in cursor["loaders"]:
            if (saved := loader["saved"]) and (length := saved.get("batches")):
                return LoaderPosition((saved["number"] - 1) * length + saved["fetched"], length)
    return None


def _last_common_step(session: Session, earliest: int) -> int | None:
    exchange, context = session.exchange, session.context
    repository = together(
        exchange,
        lambda: Repository.open(tier_at(context.settings.directory), context.config.lineage),
    )
    commits = {commit.step: commit for commit in repository.visible()}
    # A commit may arrive while the ranks read the log.
    own_view = on_rank_0(exchange, lambda: [(one.step, one.milestone) for one in commits.values()])
    older = [
        (step, is_milestone)
        for step, is_milestone in exchange.share(own_view, list[tuple[int, bool]] | None)[0]
        if step < session.generation.plan.step
    ]
    for age, (step, is_milestone) in enumerate(sorted(older, reverse=True)):
        own = (
            _progress_in(repository, commits.get(step), exchange.rank)
            if step
            else LoaderPosition(0, 0)
        )
        progress = set(exchange.share(own, LoaderPosition | None))
        is_recent = age < NUM_RECENT_CHECKPOINTS and not is_milestone
        if None in progress or not (is_recent or min(progress).batches >= earliest):
            return None
        if len(progress) == 1:
            return int(step)
    return None


def _progress_in(
    repository: Repository, commit: CommitEntry | None, rank: int
) -> LoaderPosition | None:
    if commit is None:
        return None
    try:
        found = open_checked(repository, commit).read_rank(
            rank, lambda piece: piece.pointer == _POSITION_POINTER
        )
        pieces = {stored.piece.pointer: (stored.piece, data) for stored, data in found}
        return progress_of(rebuild(pieces, _POSITION_POINTER)) if pieces else None
    except Damaged:  # retention may just have removed it
        return None
