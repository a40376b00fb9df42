"""The milestones that a run keeps only in its copy, and how a reader finds them.

The folder lists them in `.archive/LINEAGE.jsonl`, so that `ls` and `status` need no network. The
copy's own log decides what is read.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.errors import NoCheckpoint, UnbrokenError, describe
from unbroken.core.journal.records import CommitEntry
from unbroken.core.ports import Tier
from unbroken.store import paths
from unbroken.store.copies.copying import require_same_run
from unbroken.store.logs.log import Key, Log, key_of, visible
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at


class Archived(Struct, frozen=True):
    """A milestone that has been verified in the copy at `url`. It is stored: see docs/format.md."""

    url: str
    commit: CommitEntry


def read_archived(tier: Tier, lineage: str) -> dict[Key, Archived]:
    """Return the last entry for each milestone, also for those that are still in the folder."""
    found = {}
    with suppress(FileNotFoundError):
        for line in tier.read(paths.archive(lineage)).split(b"\n"):
            with suppress(msgspec.MsgspecError, UnicodeError):  # empty, or torn by a kill
                one = msgspec.json.decode(line, type=Archived)
                found[key_of(one.commit)] = one
    return found


def add_archived(tier: Tier, lineage: str, one: Archived) -> None:
    """Durably list a milestone. Call before it is withdrawn from the folder."""
    tier.append(paths.archive(lineage), b"\n%s\n" % msgspec.json.encode(one))


def only_archived(log: Log) -> list[Archived]:
    """Return the milestones of the run's present history that have left its folder, by step."""
    listed = read_archived(log.tier, log.lineage)
    here = {commit.step for commit in visible(log.state, lossy=True)}
    state = replace(log.state, commits=tuple(one.commit for one in listed.values()), pruned=())
    return [listed[key_of(one)] for one in visible(state, lossy=True) if one.step not in here]


def holder_of(repository: Repository, step: int | None) -> Repository:
    """Return the run's copy if only that has this step, and otherwise the run itself.

    Raises NoCheckpoint if the copy cannot be opened.
    """
    archived = [] if step is None else only_archived(repository.log)
    url = next((one.url for one in archived if one.commit.step == step), None)
    if url is None:
        return repository
    try:
        copy = Repository.open(tier_at(url), repository.lineage)
        require_same_run(copy.facts, repository.facts.run_id, url)
    except (OSError, UnbrokenError) as error:
        raise NoCheckpoint(
            f"step {step} is archived in {url}, which cannot be read: {describe(error)}"
        ) from error
    return copy
