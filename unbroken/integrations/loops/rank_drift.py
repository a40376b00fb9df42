"""Recover from *rank drift*: one rank has left out a batch, and is ahead of the others in its data.

This happens in a loop that catches "out of memory" on one rank and goes on with the next batch.
That rank's loader then ends first, and the ranks' collectives no longer match. Every snapshot since
has the same lead, so a plain restart would fail in the same place. The job therefore goes back to
the newest checkpoint at which all ranks were at the same batch.

Ranks at different batches may also be healthy, as in a loop that filters its batches and ends at a
fixed step. So positions are compared only after a mismatch of collectives, and only a lead that
explains the mismatch counts.
"""

from __future__ import annotations

from typing import NamedTuple

from unbroken.core.errors import Damaged
from unbroken.core.journal.records import CommitEntry
from unbroken.diagnosis.ranks import subject
from unbroken.integrations.loops.position import decode_position
from unbroken.state import packing
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.collectives.together import on_rank_0, together
from unbroken.training.session.interval_tuner import MAX_QUIET_STEPS
from unbroken.training.session.older_checkpoints import NUM_RECENT_CHECKPOINTS, OlderCheckpoint
from unbroken.training.session.session import Session

MAX_LEAD = 8
"""A rank with a larger lead leaves out batches routinely, so a rollback would not help."""

MAX_EPOCHS = 2
"""The job may go back to any checkpoint, recent or not, if that loses at most this many epochs."""


class LoaderPosition(NamedTuple):
    """How many `batches` a rank has fetched in all epochs, from a loader of this `length`."""

    batches: int
    length: int


class RankDrift(NamedTuple):
    """How the ranks of a restored snapshot differ in their data.

    Attributes:
        description: For messages, such as "rank 1 has left out 2 batches".
        lag: The number of batches by which this rank is behind the foremost rank.
        common_step: The step of the newest checkpoint from before the drift, or None if no such
            checkpoint is recent enough.
    """

    description: str
    lag: int
    common_step: int | None


def find_rank_drift(session: Session, batches_per_step: int) -> RankDrift | None:
    """Return the drift in the restored snapshot, or None if there is none that explains a mismatch.

    It runs collectives, so call it on all ranks.
    """
    exchange, plan = session.exchange, session.generation.plan
    own = loader_position_of(session.generation.loader_state["position"])
    positions = exchange.share(own, LoaderPosition | None)
    # The most steps between the snapshot and the failure. The journal may lack the last few short
    # steps, which are recorded in groups.
    num_lost = plan.last_step - plan.step + MAX_QUIET_STEPS + 1
    if own is None or not explains_mismatch(positions, num_lost * batches_per_step):
        return None
    batches = [one.batches for one in positions]
    foremost, lead = max(batches), max(batches) - min(batches)
    ahead = [rank for rank, count in enumerate(batches) if count == foremost]
    description = f"{subject(ahead, 'has', 'have')} left out {lead} batch{'es' * (lead > 1)}"
    common_step = _last_common_step(session, earliest=foremost - MAX_EPOCHS * own.length)
    return RankDrift(description[0].lower() + description[1:], foremost - own.batches, common_step)


def explains_mismatch(positions: list[LoaderPosition | None], reach: int) -> bool:
    """Return True if a small lead has made loaders of equal length end at different steps.

    Args:
        positions: The position of each rank at the snapshot, or None where it is unknown.
        reach: The most batches that a rank may have fetched between the snapshot and the failure.
    """
    measured = [rank for rank in positions if rank is not None]
    if len(measured) < len(positions) or len({rank.length for rank in measured}) > 1:
        return False
    behind, ahead = min(measured), max(measured)
    # The batches left in the epoch of `behind`, such as 5 after 195 batches in epochs of 100.
    # The foremost rank's epoch ends `lead` batches sooner, and that end must be within `reach`.
    until_end = -behind.batches % behind.length
    lead = ahead.batches - behind.batches
    return 0 < lead <= MAX_LEAD and until_end <= lead + reach


def loader_position_of(position: bytes) -> LoaderPosition | None:
    """Return the progress in the first loader with a length that a stored position was reading."""
    for cursor in packing.decode(decode_position(position).cursors):
        for loader in cursor["loaders"]:
            if (saved := loader["saved"]) and (length := saved.get("batches")):
                return LoaderPosition((saved["number"] - 1) * length + saved["fetched"], length)
    return None


def _last_common_step(session: Session, earliest: int) -> int | None:
    """Return the step of the newest older checkpoint at which all ranks were at the same batch.

    Returns None if that checkpoint is too old, or if one on the way cannot be read. A checkpoint is
    too old if it is not among the most recent, and lies before batch number `earliest`.
    """
    exchange, context = session.exchange, session.context
    repository = together(
        exchange,
        lambda: Repository.open(tier_at(context.settings.directory), context.config.lineage),
    )
    commits = {commit.step: commit for commit in repository.visible()}
    # All ranks use the list of rank 0, because a commit may arrive while they read the log.
    own_view = on_rank_0(exchange, lambda: [(one.step, one.milestone) for one in commits.values()])
    older = [
        (step, is_milestone)
        for step, is_milestone in exchange.share(own_view, list[tuple[int, bool]] | None)[0]
        if step < session.generation.plan.step
    ]
    for age, (step, is_milestone) in enumerate(sorted(older, reverse=True)):
        own = (
            _position_in_checkpoint(repository, commits.get(step), exchange.rank)
            if step
            else LoaderPosition(0, 0)
        )
        positions = set(exchange.share(own, LoaderPosition | None))
        is_recent = age < NUM_RECENT_CHECKPOINTS and not is_milestone
        if None in positions or not (is_recent or min(positions).batches >= earliest):
            return None
        if len(positions) == 1:
            return int(step)
    return None


def _position_in_checkpoint(
    repository: Repository, commit: CommitEntry | None, rank: int
) -> LoaderPosition | None:
    """Return one rank's progress in a checkpoint, or None if it cannot be read."""
    if commit is None:
        return None
    try:
        position = OlderCheckpoint(repository, commit, rank).read("position")
        return None if position is None else loader_position_of(position)
    except Damaged:  # retention may just have removed it
        return None
