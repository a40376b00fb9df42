"""`unbroken health`: diagnose a node or saved tool output, and train and evaluate a
failure model.
"""

from __future__ import annotations

import contextlib
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.table import Table

from unbroken.cli import planning
from unbroken.cli.output import (
    JsonOption,
    console,
    mention_other_trainings,
    print_json,
    print_result,
    seconds,
    styled,
    with_exit_codes,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.host.hosts import own_node_name
from unbroken.core.ports import SystemClock
from unbroken.core.readable.amounts import abbreviate

if TYPE_CHECKING:
    from unbroken.health.learning.model import Score
    from unbroken.health.report import Report

app = typer.Typer()

STYLES = {"healthy": "green", "suspect": "yellow", "failing": "red"}
HEADLINE_READINGS = {
    "temp_c": "{:g} C",
    "power_w": "{:.0f} W",
    "util_pct": "{:g} % busy",
    "mem_used_mib": "{:.0f} MiB used",
    "sm_clock_mhz": "{:g} MHz",
    "nvlinks_up": "{:g} NVLinks",
    "link_rate_gbps": "{:g} Gb/s",
    "link_flaps": "link losses: {:g}",
    "wear_pct": "{:g} % worn",
    "load_per_cpu": "load {:.2f} per CPU",
    "mem_available_pct": "{:.0f} % memory available",
}
MAX_DEVICES_NAMED = 8
DEFAULT_COSTS_S = (120.0, 600.0)
DEFAULT_MODEL = Path("health-model.json")


class TimeUnit(str, Enum):
    """The choices of --time-unit. Older versions of typer do not accept a Literal."""

    SECONDS = "seconds"
    DAYS = "days"


TelemetryArgument = Annotated[
    list[Path],
    typer.Argument(metavar="TELEMETRY...", help="CSV or Parquet files, or directories of them."),
]
TimeUnitOption = Annotated[
    TimeUnit | None,
    typer.Option(help="Whether a time such as 45717 is in seconds or a spreadsheet's date."),
]
FailuresOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="A table with the time and node of each failure."),
]


@app.callback(invoke_without_command=True)
@with_exit_codes
def command(
    context: typer.Context,
    *,
    saved: Annotated[
        list[str] | None,
        typer.Option(
            "--from", metavar="FILE", help="Diagnose saved tool output; - is stdin. Repeatable."
        ),
    ] = None,
    watch: Annotated[
        bool,
        typer.Option(
            "--watch", help="Keep sampling. Prints each change, or with --json each sample."
        ),
    ] = False,
    interval: Annotated[str, typer.Option(metavar="TIME", help="Time between samples.")] = "30s",
    timeout: Annotated[
        str, typer.Option(metavar="TIME", help="Time limit for each source.")
    ] = "10s",
    since: Annotated[
        str, typer.Option(metavar="TIME", help="Ignore older messages in this node's kernel log.")
    ] = "24h",
    expect_gpus: Annotated[
        int, typer.Option(metavar="N", min=0, help="Fail if fewer GPUs or NPUs are found.")
    ] = 0,
    dcgm: Annotated[
        str | None,
        typer.Option(metavar="URL", help="Also scrape the DCGM exporter at this address."),
    ] = None,
    check: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COMMAND",
            help="Also run this: exit 0 is healthy, 2 failing, others suspect. Repeatable.",
        ),
    ] = None,
    record: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR", help="Record telemetry and the verdict, for `health train` and `plan`."
        ),
    ] = None,
    record_mib: Annotated[
        int,
        typer.Option(metavar="N", min=1, help="Keep at most this many MiB of telemetry per node."),
    ] = 256,
    model: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Also apply a model from `health train`.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Check this node's GPUs, network ports, memory and disks.

    Exits with 1 if the node is failing.
    """
    live_options = watch or dcgm or check or record or model
    if context.invoked_subcommand:
        if saved or live_options or as_json:
            raise ValueError(f"put the options after `{context.invoked_subcommand}`.")
        return
    from unbroken.health.collectors.sampler import collect, node_collectors
    from unbroken.health.formats.detect import read_saved
    from unbroken.health.monitor import Monitor
    from unbroken.health.predictor import Predictor
    from unbroken.health.recorder import Recorder
    from unbroken.health.records import MIB, merge
    from unbroken.health.report import PARTS, blind_spots, build_report

    show = print_json if as_json else _print_report
    predictor, clock = Predictor(expect_gpus), SystemClock()
    if saved:
        if live_options:
            raise ValueError(
                "--from reads saved output. Use it without --watch, --dcgm, --check, --record "
                "and --model."
            )
        sample = merge(map(read_saved, saved))
        for part in blind_spots(sample):
            sample.unavailable.setdefault(
                part, f"not in the saved output; add that of {PARTS[part][1]}"
            )
        show(report := build_report(sample, predictor.assess(0, sample)))
    else:
        interval_s, timeout_s = seconds("--interval", interval), seconds("--timeout", timeout)
        collectors = node_collectors(
            clock,
            timeout_s=timeout_s,
            since_s=seconds("--since", since),
            dcgm_url=dcgm,
            checks=check or (),
        )
        monitor = Monitor(
            clock,
            predictor,
            Recorder(record, own_node_name(), record_mib * MIB) if record else None,
            model,
        )
        show(report := monitor.update(collect(collectors, clock, timeout_s)))
        with contextlib.suppress(KeyboardInterrupt):
            while watch:
                clock.sleep(interval_s)
                previous, report = report, monitor.update(collect(collectors, clock, timeout_s))
                if as_json or _problems(report) != _problems(previous):
                    show(report)
    raise typer.Exit(1 if report.verdict == "failing" else 0)


@app.command()
@with_exit_codes
def train(
    telemetry: TelemetryArgument,
    *,
    failures: FailuresOption = None,
    model: Annotated[
        Path, typer.Option(metavar="FILE", help="Where to write the model.")
    ] = DEFAULT_MODEL,
    lead: Annotated[
        str, typer.Option(metavar="TIME", help="How long before a failure the alarm should come.")
    ] = "30min",
    alarm_cost: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Time lost by acting on an alarm. Default: 2min."),
    ] = None,
    failure_cost: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Time lost by an unexpected failure. Default: 10min."),
    ] = None,
    gpus: Annotated[
        str | None,
        typer.Option(metavar="N", help="Take both costs from the planner, for a job of this size."),
    ] = None,
    run: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="DIR",
            help="Take both costs from the planner, for this run.",
            callback=mention_other_trainings,
        ),
    ] = None,
    settings: planning.SetOption = None,
    time_unit: TimeUnitOption = None,
    as_json: JsonOption = False,
) -> None:
    """Fit a failure model on the earliest 70 % of the telemetry, and score it on the rest."""
    lead_s = seconds("--lead", lead, allow_zero=True)
    threshold = _threshold(
        alarm_cost, failure_cost, planning.given_inputs(settings, gpus=gpus), run
    )
    from unbroken.health.learning import model as learning
    from unbroken.health.learning.dataset import load_dataset
    from unbroken.health.verdicts import MODEL_WINDOW_S

    with showing_progress("Reading telemetry", as_json):
        data = load_dataset(telemetry, failures, time_unit.value if time_unit else None)
        trained = learning.train(data, threshold, lead_s + MODEL_WINDOW_S, lead_s)
        score = learning.evaluate(trained, data)
    trained.save(model)
    if not as_json:
        console().print(
            f"Wrote {model}. It raises an alarm from a risk of {threshold:.1%}. On the "
            f"held-out period, {lead_s / 60:g} to {trained.horizon_s / 60:g} minutes ahead:"
        )
    print_result(score, _print_score, as_json)


@app.command()
@with_exit_codes
def evaluate(
    telemetry: TelemetryArgument,
    failures: FailuresOption = None,
    model: Annotated[
        Path, typer.Option(metavar="FILE", help="The model to score.")
    ] = DEFAULT_MODEL,
    as_json: JsonOption = False,
    time_unit: TimeUnitOption = None,
) -> None:
    """Score a model on the telemetry after its training period."""
    from unbroken.health.learning import model as learning
    from unbroken.health.learning.dataset import load_dataset

    with showing_progress("Reading telemetry", as_json):
        score = learning.evaluate(
            learning.Model.load(model),
            load_dataset(telemetry, failures, time_unit.value if time_unit else None),
        )
    print_result(score, _print_score, as_json)


def _threshold(
    alarm_cost: str | None, failure_cost: str | None, inputs: dict[str, float], run: str | None
) -> float:
    """Return the risk from which an alarm pays: with costs of 2 min and 10 min, that is 20 %."""
    from unbroken.planner.policies import alarm_costs_s

    alarm_s, failure_s = (
        alarm_costs_s(planning.scenario_of(inputs, run, "meta-rsc1"))
        if inputs or run
        else DEFAULT_COSTS_S
    )
    alarm_s = alarm_s if alarm_cost is None else seconds("--alarm-cost", alarm_cost)
    failure_s = failure_s if failure_cost is None else seconds("--failure-cost", failure_cost)
    if alarm_s >= failure_s:
        raise ValueError(
            f"--alarm-cost {alarm_s:g}s must be below --failure-cost {failure_s:g}s, or no alarm "
            "is worth acting on."
        )
    return alarm_s / failure_s


def _problems(report: Report) -> set[tuple[object, ...]]:
    """Identify what a report complains about, without the readings that change with
    every sample.
    """
    return {(one.device, one.rule, one.severity) for one in report.reasons} | {
        (one.device, one.kind, one.xid) for one in report.events
    }


def _print_report(report: Report) -> None:
    out = console()
    out.print(
        f"{report.node} at {report.time}:" if report.node else "Verdict:",
        styled(report.verdict, STYLES[report.verdict]),
    )
    if report.risk is not None:
        out.print(f"Risk of failure per 30 minutes: {report.risk:.1%}")
    table = Table(box=None, show_header=False)
    for device in report.devices:
        readings = ", ".join(
            form.format(device[name])
            for name, form in HEADLINE_READINGS.items()
            if device.get(name) is not None
        )
        state = "link down" if device.get("link_up") == 0 else readings
        table.add_row(
            device["id"],
            device["name"] or device["kind"],
            styled(device["verdict"], STYLES[device["verdict"]]),
            state,
        )
    if report.devices:
        out.print(table)
    groups: dict[tuple[str, str, str], list[str]] = {}
    for finding in report.reasons:
        groups.setdefault((finding.severity, finding.reason, finding.remedy), []).append(
            finding.device
        )
    messages: dict[str, str] = {}
    for event in report.events:
        if event.message and not event.xid:
            messages.setdefault(event.summary, event.message)
        if event.severity == "healthy":
            groups.setdefault(("note", event.summary, event.remedy), []).append(event.device)
    for (severity, reason, remedy), devices in groups.items():
        out.print(
            styled(
                f"{severity}: {reason} ({abbreviate(devices, MAX_DEVICES_NAMED)})",
                STYLES.get(severity, ""),
            )
        )
        if reason in messages:
            out.print(styled(f"  {messages[reason]}", "dim"))
        out.print(f"  → {remedy}")
    for source, reason in report.unavailable.items():
        out.print(styled(f"not checked: {source} ({reason})", "dim"))


def _print_score(score: Score) -> None:
    table = Table(box=None, show_header=False)
    for name, value, form, detail in (
        (
            "precision",
            score.precision,
            "{:.1%}",
            f"{score.alarms - score.false_alarms} of {score.alarms} alarms",
        ),
        ("recall", score.recall, "{:.1%}", f"{score.predicted} of {score.failures} failures"),
        ("median lead time", score.median_lead_time_s, "{:.0f} s", ""),
        (
            "false alarms per node-day",
            score.false_alarms_per_node_day,
            "{:.3g}",
            f"over {score.node_days:.1f} node-days",
        ),
        ("Brier score", score.brier_score, "{:.3g}", ""),
    ):
        table.add_row(name, "n/a" if value is None else form.format(value), detail)
    console().print(table)
