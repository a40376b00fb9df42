"""Choose the branch that a start trains, and create one if `start_from` newly names an older
checkpoint of the run itself.

For example, `runs/a` has reached step 900, and the user launches it with `start_from="runs/a@500"`.
Training continues from step 500 on a new branch, which becomes the run's *head*. The later steps
are kept. Another launch with the same `start_from` continues that branch, and does not go back.
"""

from __future__ import annotations

import dataclasses

from msgspec import structs

from unbroken.checkpoint.branch import make_branch
from unbroken.checkpoint.reference import CheckpointReference, parse_place
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.log import logger
from unbroken.core.ports import SystemClock, SystemNonces
from unbroken.store.heads import (
    Head,
    Heads,
    find_head,
    free_name,
    holds_run,
    read_heads,
    write_heads,
)
from unbroken.store.repository import Repository, naming
from unbroken.store.tiers.choose import identity_of, tier_at
from unbroken.training.config import RunConfig
from unbroken.worker.start_reason import start_reason


def may_go_back(directory: str, config: RunConfig) -> bool:
    """Return True if a person has launched this start, and has not chosen a branch.

    An automatic restart always continues.
    """
    if config.lineage != MAIN_LINEAGE or config.resume == "never" or config.trial is not None:
        return False
    return not start_reason(directory).is_automatic


def current_head(directory: str, config: RunConfig) -> Head:
    """Return the branch that the run continues on. Only reads."""
    return find_head(directory, read_heads(directory, config.copy_to), config.lineage)


def choose_head(directory: str, config: RunConfig) -> Head:
    """Like `current_head`, after going back to `start_from` if that is due. Call on one rank.

    If the run folder has lost its record of the branches, it gets that of the copy (`copy_to`).
    """
    if (
        config.copy_to
        and read_heads(directory) is None
        and (copied := read_heads(directory, config.copy_to))
    ):
        write_heads(directory, copied)  # the run folder was lost
    place = _own_checkpoint(directory, config)
    if place is not None and may_go_back(directory, config):
        _go_back(directory, config, place)
    return current_head(directory, config)


def on_branch(directory: str, config: RunConfig, head: Head) -> tuple[str, RunConfig]:
    """Return the folder and the options with which a branch is trained."""
    if head == Head(lineage=config.lineage):
        return directory, config
    copy_to = head.folder_in(config.copy_to) if config.copy_to else None
    start_from = None if _own_checkpoint(directory, config) else config.start_from
    return head.folder_in(directory), dataclasses.replace(
        config, lineage=head.lineage, copy_to=copy_to, start_from=start_from
    )


def switch_to(
    directory: str, config: RunConfig, heads: Heads, branch: Head, checkpoint: str
) -> None:
    """Make a new branch the one that the run continues on, and say so."""
    left = find_head(directory, heads)
    write_heads(
        directory, structs.replace(heads, branches=(*heads.branches, branch)), config.copy_to
    )
    logger.info(
        f"Going back to {checkpoint}, on the new branch {branch.name}. The later steps are kept "
        f"as {directory}@{left.name}."
    )


def _own_checkpoint(directory: str, config: RunConfig) -> CheckpointReference | None:
    """Return the step of this very run that `start_from` names, if it does."""
    spec = config.start_from
    if spec is None:
        return None
    try:
        place = parse_place(spec.source)
    except ValueError:  # another tool's checkpoint, with "@" in its path
        return None
    step = spec.step if place.step is None else place.step
    if (
        step is None
        or identity_of(place.directory) != identity_of(directory)
        or not holds_run(directory)
    ):
        return None
    return place._replace(step=step)


def _go_back(directory: str, config: RunConfig, place: CheckpointReference) -> None:
    """Continue the run on a new branch from `place`.

    Nothing happens if the last launch has named the same place. If it is the newest checkpoint of
    the current head, it is only noted, because there is nothing to go back from.
    """
    assert place.step is not None
    heads = read_heads(directory) or Heads()
    named = f"{place.lineage}:{place.step}"
    if named == heads.start_from:
        return
    heads = structs.replace(heads, start_from=named)
    parent = find_head(directory, heads, place.lineage)
    tier = tier_at(parent.folder_in(directory))
    with naming(directory):
        source = Repository.open(tier, parent.lineage)
        is_newest = all(commit.step <= place.step for commit in source.visible())
        if is_newest and parent == find_head(directory, heads):
            write_heads(directory, heads)
            return
        name = free_name(directory, heads, place.step)
        make_branch(source, tier, place.step, name, {}, clock=SystemClock(), nonces=SystemNonces())
    switch_to(directory, config, heads, Head(run=parent.run, lineage=name), f"step {place.step}")
