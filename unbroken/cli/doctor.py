"""`unbroken doctor`: check the host and storage, or show the effective configuration."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from typing import TYPE_CHECKING, Annotated

import typer
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from unbroken import __version__
from unbroken.cli.output import (
    JsonOption,
    console,
    print_json,
    print_result,
    styled,
    table_of,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.ports import SystemClock, whole_environment
from unbroken.health.doctor.findings import Finding, judged

if TYPE_CHECKING:
    from unbroken.health.doctor.examine import Report

STYLES = {"ok": "green", "warning": "yellow", "problem": "red"}


def command(
    directory: Annotated[
        str | None,
        typer.Argument(
            metavar="[DIR]",
            help=(
                "An existing or planned run folder, or an object store URL such as s3://bucket/run."
            ),
            show_default=False,
        ),
    ] = None,
    config: Annotated[
        bool,
        typer.Option("--config", help="Show each option's effective value and source instead."),
    ] = False,
    as_json: JsonOption = False,
    patches: Annotated[
        bool,
        typer.Option(
            "--patches",
            help="List every patch and hook instead, and try those of the installed libraries.",
        ),
    ] = False,
    notify: Annotated[
        bool,
        typer.Option("--notify", help="Send a test alert to UNBROKEN_HEALTH_NOTIFY instead."),
    ] = False,
) -> None:
    """Check that this host and its storage can run training.

    With an object store URL, only the store is checked. Exits with 1 if a run could not work.
    """
    if config and directory is not None:
        raise ValueError("--config does not depend on a folder: leave DIR out")
    if notify and (config or patches or directory is not None):
        raise ValueError("--notify only sends a test: leave DIR, --config and --patches out")
    if patches:
        _show_patches(as_json)
        return
    if config:
        _show_options(as_json)
        return
    from unbroken.core.interpreter.build import build_id
    from unbroken.health.doctor.examine import examine
    from unbroken.health.doctor.object_store import examine_place
    from unbroken.launch_options import preload_in_force
    from unbroken.store.tiers.choose import is_object
    from unbroken.store.tiers.disk import local_path

    with showing_progress("Checking", as_json):
        if notify:
            report = _send_test_alert()
        elif directory is not None and is_object(directory):
            report = examine_place(directory, SystemClock())
        else:
            folder = local_path(directory) if directory is not None else None
            more = [
                *_timeouts(),
                _patches(),
                judged("unbroken", f"{__version__}, build {build_id()}"),
            ]
            report = examine(folder, preload_in_force(), SystemClock(), more)
    print_result(report, _print, as_json)
    raise typer.Exit(0 if report.ok else 1)


def _send_test_alert() -> Report:
    from unbroken.cluster.end_alert import options_in_force
    from unbroken.core.host.os import hostname
    from unbroken.health.alerts.delivery import deliver
    from unbroken.health.alerts.job_events import event_alert
    from unbroken.health.doctor.examine import Report

    options = options_in_force()
    if options is None:
        raise ValueError("health is off, and a job then sends no alerts: set UNBROKEN_HEALTH=true")
    if (destination := options.destination) is None:
        raise ValueError("alerts have no receiver: set UNBROKEN_HEALTH_NOTIFY to a webhook's URL")
    text = f"This is a test from {hostname()}. Alerts will arrive here."
    failure = deliver(destination, [event_alert("test", text, None, SystemClock())])
    service = destination.service
    if failure is None:
        events = "problems, recoveries and the end" if options.wants_events else "problems"
        receiver = service.name if service else "The receiver"
        found = judged("alerts", f"{receiver} has accepted a test. It will be told of {events}")
    elif failure.may_pass:
        remedy = "Try again later. If this host has no direct connection, set https_proxy."
        found = judged("alerts", failure.reason, problem=remedy)
    else:
        remedy = service.remedy if service else "Check UNBROKEN_HEALTH_NOTIFY and its receiver."
        found = judged("alerts", failure.reason, problem=remedy)
    return Report(ok=failure is None, directory=None, findings=(found,))


def _timeouts() -> Iterator[Finding]:
    from unbroken.core.host.hosts import Timeouts
    from unbroken.core.host.nccl import rdma
    from unbroken.core.options.settings import in_force
    from unbroken.health.doctor import checks
    from unbroken.launch_options import LAUNCH
    from unbroken.training.config import RUN

    try:
        launch, run = in_force(LAUNCH), in_force(RUN)
    except ValueError as error:
        yield judged("timeouts", "not checked", warning=str(error))
    else:
        nodes = Timeouts(launch["node_timeout_s"].value)
        yield checks.timeouts(nodes, run["collective_timeout"].value, run["hang_timeout"].value)
    if (found := rdma()) is not None:
        yield checks.link_flaps(found)


def _patches() -> Finding:

    from unbroken.integrations.patch_list import patched_libraries
    from unbroken.integrations.versions import SHORTCUTS_BELOW, untested_for_shortcuts

    seen = f"{', '.join(patched_libraries()) or 'none'} (see --patches)"
    if untested := untested_for_shortcuts(*SHORTCUTS_BELOW):
        seen += f". Those that only save time are off for {', '.join(untested)}"
    return judged("patches", seen)


def _show_patches(as_json: bool) -> None:
    from unbroken.integrations.patch_list import declared_patches, describe_phases, try_patches

    declared = declared_patches()
    with showing_progress("Importing the libraries", as_json):
        tried = try_patches()
    if as_json:
        print_json({"patches": tried, "declared": declared})
        return
    for (feature, off), patches in groupby(declared, lambda one: (one.feature, one.off)):
        console().print(styled(feature, "bold", f". To turn off: {off}"))
        for patch in patches:
            console().print(Padding.indent(Text(patch.purpose), 2))
            details = [*patch.targets, f"Phases: {describe_phases(patch)}", f"Name: {patch.name}"]
            console().print(Padding.indent(styled("\n".join(details), "dim"), 6))
        console().print()
    fitting = ", ".join(one.module for one in tried if not one.error) or "none"
    console().print(styled("The patches fit these installed modules", "bold", f": {fitting}"))
    for one in tried:
        if one.error:
            console().print(styled(f"Not applied to {one.module}: {one.error}", "yellow"))


def _print(report: Report) -> None:
    table = Table(box=None, show_header=False)
    for one in report.findings:
        detail = styled(one.seen, "") + styled(
            f"\n→ {one.remedy}" if one.remedy else "", STYLES[one.status]
        )
        table.add_row(styled(one.status, STYLES[one.status]), one.name, detail)
    console().print(table)


def _show_options(as_json: bool) -> None:
    from unbroken.training.config import options_in_force

    found = options_in_force(whole_environment())
    if as_json:
        print_json(found)
        return
    rows = ((one.section, one.name, str(one.value), one.origin) for one in found.options)
    console().print(table_of(("section", "option", "value", "from"), rows))
    console().print(f"file: {found.file or 'none'}")
    for name, near in found.strange_variables.items():
        console().print(
            f"unknown environment variable {name}{f': did you mean {near}?' if near else ''}"
        )
