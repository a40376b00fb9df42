"""`unbroken drain`: move a running job off a node, list the job's nodes, or undo a drain."""

from __future__ import annotations

import re
import shlex
from enum import Enum
from pathlib import Path
from typing import Annotated

import typer

from unbroken.cli.output import (
    JsonOption,
    console,
    mention_other_trainings,
    print_json,
    print_line_or_json,
    print_rows,
    seconds,
)
from unbroken.cli.progress import showing_progress
from unbroken.cluster.health import schedulers
from unbroken.core.ports import SystemClock, unix_time
from unbroken.core.readable.amounts import abbreviate
from unbroken.health import drains
from unbroken.health.records import MAX_MESSAGE_CHARS

POLL_S = 0.2
MAX_NAMED = 16


class Scheduler(str, Enum):
    """The choices of --cordon. Older versions of typer do not accept a Literal."""

    SLURM = "slurm"
    KUBERNETES = "kubernetes"


def command(
    directory: Annotated[
        str,
        typer.Argument(
            metavar="DIR",
            help="Run folder, or health_dir if the job has no run in a folder.",
            callback=mention_other_trainings,
        ),
    ],
    node: Annotated[
        str | None,
        typer.Argument(
            metavar="[NODE]", help="A node's name or index. Without it, list the nodes."
        ),
    ] = None,
    *,
    reason: Annotated[
        str, typer.Option(metavar="TEXT", help="Recorded in the journal and the scheduler.")
    ] = "requested by the user",
    undo: Annotated[
        bool, typer.Option("--undo", help="Let the job, and the scheduler, use the node again.")
    ] = False,
    cordon: Annotated[
        Scheduler | None, typer.Option(help="Also keep new jobs off the node.")
    ] = None,
    wait: Annotated[
        str, typer.Option(metavar="TIME", help="How long to wait for the move.")
    ] = "10min",
    as_json: JsonOption = False,
) -> None:
    """Move a job off a node at a step boundary, without losing a step.

    Exits with 1 if the node still has ranks.
    """
    base, wait_s = _base(directory), seconds("--wait", wait, allow_zero=True)
    if node is None:
        if undo or cordon:
            raise ValueError(f"name a node. `unbroken drain {shlex.quote(directory)}` lists them.")
        _list(base, as_json)
        return
    name = _resolve(node, _roster(base), drains.read_drains(base), must_exist=undo)
    with showing_progress(f"Waiting for {name}", as_json):
        scheduler = None if cordon is None else cordon.value
        state, text = (
            _undo(base, name, scheduler) if undo else _drain(base, name, reason, scheduler, wait_s)
        )
    print_line_or_json(text, {"node": name, "state": state, "text": text}, as_json)
    raise typer.Exit(1 if state == "draining" else 0)


def _base(directory: str) -> Path:
    from unbroken.checkpoint.reference import chosen_lineage

    base = Path(chosen_lineage(directory)[0].removeprefix("file://")).expanduser()
    if not (base / "run.json").exists() and not (base / "health").is_dir():
        raise ValueError(
            f"{directory} is not a run folder. For a run in a bucket, or a script without a run, "
            "give the job's health_dir."
        )
    return base


def _roster(base: Path) -> list[drains.Launcher]:

    return drains.read_roster(base, unix_time(SystemClock()))


def _resolve(
    text: str, roster: list[drains.Launcher], requests: dict[str, drains.Drain], *, must_exist: bool
) -> str:
    """Return the name of the node that `text` stands for.

    If no job is running, any host name is accepted.
    """
    names = list(dict.fromkeys([*(one.node for one in roster), *requests]))
    short = [
        name for name in names if text.lower() in (name.lower(), name.lower().partition(".")[0])
    ]
    found = (
        [text] if text in names else short or [one.node for one in roster if str(one.index) == text]
    )
    if len(found) == 1:
        return found[0]
    if (
        not roster
        and not must_exist
        and not text.isdecimal()
        and re.fullmatch(r"\w[\w.-]{0,240}", text, re.ASCII)
    ):
        return text
    known = f"Its nodes are {abbreviate(names, MAX_NAMED)}." if names else "No job is running."
    raise ValueError(f"{text!r} does not name one node of this job. {known}")


def _drain(
    base: Path, name: str, reason: str, scheduler: str | None, wait_s: float
) -> tuple[str, str]:

    clock = SystemClock()
    earlier = drains.read_drains(base).get(name)
    reason = " ".join(reason.split())[:MAX_MESSAGE_CHARS] or "no reason given"
    cordoned = earlier.scheduler if earlier else ""
    request = drains.Drain(name, reason, "user", unix_time(clock), scheduler=scheduler or cordoned)
    if scheduler:
        schedulers.cordon(scheduler, name, reason)
    drains.write(base, request)
    deadline_s = clock.monotonic() + wait_s
    also = f" It is {schedulers.SCHEDULERS[scheduler]}." if scheduler else ""
    undo = f"{also}\nTo use it again: unbroken drain {shlex.quote(str(base))} {name} --undo"
    while entry := next((one for one in _roster(base) if one.node == name), None):
        if entry.index is None:
            return "drained", f"{name} is drained, and training continues without it.{undo}"
        if obstacle := drains.obstacle(entry, _roster(base), drains.read_drains(base)):
            return (
                "draining",
                f"{name} keeps its ranks for now, and a snapshot is requested. {obstacle}{undo}",
            )
        if clock.monotonic() >= deadline_s:
            return (
                "draining",
                f"{name} still has its ranks after {wait_s:g} s. The request stands.{undo}",
            )
        clock.sleep(POLL_S)
    return (
        "requested",
        f"No launcher on {name} has reported. The request applies as soon as one does.{undo}",
    )


def _undo(base: Path, name: str, scheduler: str | None) -> tuple[str, str]:

    request = drains.read_drains(base).get(name)
    scheduler = scheduler or (request.scheduler if request else None)
    if scheduler:
        schedulers.cordon(scheduler, name, None)
    drains.drain_path(base, name).unlink(missing_ok=True)
    also = f" It is no longer {schedulers.SCHEDULERS.get(scheduler)}." if scheduler else ""
    return "available", (
        f"The job may use {name} again." if request else f"{name} was not drained."
    ) + also


def _list(base: Path, as_json: bool) -> None:

    requests, roster = drains.read_drains(base), {one.node: one for one in _roster(base)}
    nodes = []
    for name in roster | requests:
        index, request = roster[name].index if name in roster else None, requests.get(name)
        state = (
            ("spare", "drained")[bool(request)]
            if index is None
            else ("training", "draining")[bool(request)]
        )
        health = roster[name].state if name in roster else None
        nodes.append(
            {
                "node": name,
                "index": index,
                "state": state,
                "health": health,
                "reason": request.reason if request else None,
            }
        )
    if as_json:
        print_json({"nodes": nodes})
    elif nodes:
        print_rows(
            [
                list(nodes[0]),
                *(
                    ["" if value is None else str(value) for value in node.values()]
                    for node in nodes
                ),
            ]
        )
    else:
        console().print(
            "No launcher has reported. They do so 10 s after their start, unless `health` is off."
        )
