"""`unbroken replicate` and `unbroken failover`: keep a copy of a run at a second site, and switch
to it.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Annotated

import typer

from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineageOption,
    console,
    mention_other_trainings,
    print_json,
    print_line_or_json,
    seconds,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.readable import progress
from unbroken.core.readable.amounts import size

if TYPE_CHECKING:
    from unbroken.store.copies.replica import Lag

_Profile = Annotated[
    str | None,
    typer.Option(
        metavar="NAME", help="AWS profile with this site's endpoint_url, region and keys."
    ),
]


def replicate(
    source: Annotated[
        str,
        typer.Argument(
            metavar="SRC",
            help="Run folder or URL. SRC@NAME selects a branch.",
            callback=mention_other_trainings,
            show_default=False,
        ),
    ],
    destination: Annotated[
        str, typer.Argument(metavar="DST", help="Folder or URL of the copy.", show_default=False)
    ],
    *,
    watch: Annotated[
        bool, typer.Option("--watch", help="Keep copying new checkpoints, and retry after outages.")
    ] = False,
    interval: Annotated[
        str, typer.Option(metavar="TIME", help="With --watch: time between polls.")
    ] = "2s",
    keep: Annotated[
        int | None,
        typer.Option(
            metavar="N", min=1, help="Keep only milestones and the newest N checkpoints in DST."
        ),
    ] = None,
    keep_as: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Fail back: keep DST's diverged history as this branch."),
    ] = None,
    spool: Annotated[
        str | None,
        typer.Option(
            metavar="DIR", help="Hold each checkpoint in this directory during its upload."
        ),
    ] = None,
    timeout: Annotated[
        str, typer.Option(metavar="TIME", help="Time limit for an object store call, with retries.")
    ] = "60s",
    src_profile: _Profile = None,
    dst_profile: _Profile = None,
    lineage: LineageOption = MAIN_LINEAGE,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each report as one line of JSON.")
    ] = False,
) -> None:
    """Copy a run to a second site and report the lag.

    Copies the newest checkpoint and all milestones while the run trains. Exits with 4 once DST has
    been promoted.
    """
    from unbroken.checkpoint.reference import chosen_lineage
    from unbroken.checkpoint.sites import open_replica, site_at
    from unbroken.store.tiers.choose import named, overlap

    interval_s = seconds("--interval", interval, at_most_h=1)
    timeout_s = seconds("--timeout", timeout, at_most_h=1)
    if spool is not None and not os.path.isdir(spool):
        raise ValueError(f"--spool {spool} is not a directory. Create it first.")
    source, lineage = chosen_lineage(source, lineage)
    if src_profile == dst_profile and overlap(named(source), named(destination)):
        raise ValueError(f"SRC {source} and DST {destination} overlap. Choose separate locations.")
    sites = (
        site_at(source, src_profile, timeout_s),
        site_at(destination, dst_profile, timeout_s),
    )
    replica = open_replica(*sites, lineage, keep=keep, keep_as=keep_as, spool=spool)
    previous = None
    with showing_progress("Copying", as_json) as display:
        lags = replica.follow(interval_s) if watch else [replica.sync()]
        for lag in lags:
            progress.begin("Waiting for the next checkpoint")
            if lag != previous:
                with display.hidden():
                    print_line_or_json(_describe(lag), lag, as_json)
            previous = lag


def failover(
    directory: DirArgument,
    *,
    profile: _Profile = None,
    lineage: LineageOption = MAIN_LINEAGE,
    as_json: JsonOption = False,
) -> None:
    """Promote a copy and fence the old site out of it.

    The old site need not be reachable. Afterwards, start the training script on the copy.
    """
    from unbroken.checkpoint.reference import chosen_lineage
    from unbroken.checkpoint.sites import fail_over, site_at

    directory, lineage = chosen_lineage(directory, lineage)
    with showing_progress("Promoting the copy", as_json):
        promotion = fail_over(site_at(directory, profile), lineage)
    if as_json:
        print_json(promotion)
    else:
        saved = f" (saved {promotion.time})" if promotion.time else ""
        console().print(
            f"Promoted {directory} at step {promotion.step}{saved}. The old site can no "
            "longer commit to it."
        )
        if promotion.left_out:
            console().print(f"It lacks the archived {promotion.left_out}.")


def _describe(lag: Lag) -> str:
    source, copy = (
        "has no checkpoint" if step is None else f"at step {step}"
        for step in (lag.source_step, lag.copy_step)
    )
    text = f"Source {source}, copy {copy}"
    if lag.lag_steps is not None:
        text += f", lag {lag.lag_steps} steps" + (
            "" if lag.lag_s is None else f" and {lag.lag_s:.1f} s"
        )
    text += f", {size(lag.sent_bytes)} sent."
    if lag.failure:
        text += f" Retrying: {lag.failure}"
    return f"{text} {lag.left_out}".rstrip()
