"""`unbroken simulate`: simulate a job under synthetic or recorded faults."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import asdict

from unbroken.cli import planning
from unbroken.cli.output import JsonOption, console, print_json, print_rows, say, styled
from unbroken.cli.progress import showing_progress
from unbroken.planner.formulas import DAY_S
from unbroken.planner.quantities import duration

if TYPE_CHECKING:
    from unbroken.planner.faults import Trace, TraceSummary
    from unbroken.planner.scenario import Scenario
    from unbroken.planner.simulator import Simulation

MAX_SWEEP_VALUES = 16


def command(
    *,
    gpus: planning.GpusOption = None,
    params: planning.ParamsOption = None,
    days: planning.DaysOption = None,
    preset: planning.PresetOption = "meta-rsc1",
    policy: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="full, incremental, barrier (default), async or shadow."),
    ] = None,
    spares: Annotated[
        str | None,
        typer.Option(metavar="N", help="Spare nodes. Default: enough for 99% of the time."),
    ] = None,
    seed: Annotated[
        int, typer.Option(min=0, metavar="N", help="Equal seeds give equal results.")
    ] = 0,
    replications: Annotated[
        int, typer.Option(metavar="N", help="Independent runs to average.")
    ] = 20,
    trace: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="Replay faults: CSV, Slurm events, InfiniteHBD or spot."),
    ] = None,
    trace_nodes: Annotated[
        int | None,
        typer.Option(min=1, max=1 << 20, metavar="N", help="Nodes of the traced cluster."),
    ] = None,
    run: planning.FromOption = None,
    settings: planning.SetOption = None,
    sweep: Annotated[
        str | None,
        typer.Option(
            metavar="NAME=A,B,...", help="Compare the policies at these values of an input."
        ),
    ] = None,
    html: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Where --sweep writes its plot. Default: sweep.html."),
    ] = None,
    explain: planning.ExplainOption = False,
    as_json: JsonOption = False,
) -> None:
    """Simulate a job under failures and estimate its effective training time."""
    from unbroken.planner.faults import summarize
    from unbroken.planner.sanity import input_warnings
    from unbroken.planner.simulator import simulate
    from unbroken.planner.traces import read_trace

    if html is not None and sweep is None:
        raise ValueError(
            "--html plots a sweep: also pass one, such as --sweep gpus=1024,16384,131072"
        )
    given = planning.given_inputs(settings, gpus=gpus, params=params, days=days, spares=spares)
    recorded = None
    summary = None
    traced = {}
    if trace is not None:
        recorded = read_trace(trace, trace_nodes)
        summary = summarize(recorded)
        size = recorded.nodes * given.get("gpus_per_node", 8)
        traced = {
            "gpus": size,
            "days": recorded.span_s / DAY_S,
            "failure_rate": summary.rate_per_1000_node_days,
        }
        if trace_nodes is None:
            say(
                f"assuming that the traced cluster has {recorded.nodes:,} nodes; pass "
                "--trace-nodes if it has more"
            )
        _say_what_is_left_out(summary, recorded.warnings)
    run_one = partial(simulate, seed=seed, replications=replications, trace=recorded)
    if sweep is not None:
        name, values = _sweep_values(sweep)
        scenarios = {
            text: planning.scenario_of(given | {name: value}, run, preset, traced)
            for text, value in values.items()
        }
        _sweep(name, scenarios, policy, run_one, html=html or Path("sweep.html"), as_json=as_json)
        return
    scenario = planning.scenario_of(given, run, preset, traced)
    for warning in input_warnings(scenario):
        say(f"WARNING: {warning}")
    _say_what_is_simulated(scenario, replications, recorded)
    with showing_progress("Simulating", as_json):
        result = run_one(scenario, (policy or "barrier").lower())
    if as_json:
        print_json(
            asdict(result) | {"trace": summary} | ({"inputs": scenario.inputs()} if explain else {})
        )
        return
    if summary is not None:
        _print_trace(summary)
    _print_result(result)
    if explain:
        planning.print_inputs(scenario)


def _sweep_values(sweep: str) -> tuple[str, dict[str, float]]:
    name, listed = planning.split_setting("--sweep", sweep)
    texts = [text.strip() for text in listed.split(",")]
    if not 2 <= len(texts) <= MAX_SWEEP_VALUES:
        raise ValueError(
            f"--sweep {sweep[:80]!r}: give 2 to {MAX_SWEEP_VALUES} values, such as "
            "gpus=1024,16384,131072"
        )
    return name, {text: planning.input_value(name, text) for text in texts}


def _sweep(
    name: str,
    scenarios: Mapping[str, Scenario],
    policy: str | None,
    run_one: Callable[[Scenario, str], Simulation],
    *,
    html: Path,
    as_json: bool,
) -> None:
    from unbroken.planner.policies import NEED_REPLICAS, POLICIES
    from unbroken.reporting.summaries import sweep_rows
    from unbroken.web.reports import sweep_page

    has_replicas = all(scenario.replicas > 1 for scenario in scenarios.values())
    policies = (
        [policy.lower()]
        if policy
        else [one for one in POLICIES if has_replicas or one not in NEED_REPLICAS]
    )
    with showing_progress("Simulating", as_json):
        results = {
            one: [run_one(scenario, one) for scenario in scenarios.values()] for one in policies
        }
    html.write_text(sweep_page(name, list(scenarios), results), encoding="utf-8")
    if as_json:
        print_json(
            {
                "input": name,
                "values": [getattr(scenario, name) for scenario in scenarios.values()],
                "results": results,
            }
        )
    else:
        console().print("Simulated effective training time (ETTR)")
        print_rows(sweep_rows(name, list(scenarios), results))
    say(f"wrote {html}")


def _say_what_is_simulated(scenario: Scenario, replications: int, trace: Trace | None) -> None:
    """Only a terminal shows the progress, so a long simulation is announced."""
    from unbroken.planner.simulator import MAX_CRASHES, expected_events, simulated_part

    part = simulated_part(scenario, replications, trace)
    if part is not scenario:
        say(
            f"at {scenario.crashes_per_day:,.0f} crashes a day, {duration(part.wall_s)} are "
            f"simulated, and the results are scaled to {duration(scenario.wall_s)}"
        )
    if (count := expected_events(part) * replications) > 2 * MAX_CRASHES:
        say(f"simulating about {count:,.0f} failures; lower --replications to wait less")


def _say_what_is_left_out(trace: TraceSummary, warnings: list[str]) -> None:
    if trace.planned_outages:
        say(
            f"left out planned maintenance: {trace.planned_outages:,} node outages, "
            f"{trace.planned_node_hours:,.0f} node-hours"
        )
    for warning in warnings:
        say(f"WARNING: {warning}")


def _print_trace(trace: TraceSummary) -> None:
    fitted, binomial = trace.fitted_pool, trace.binomial_pool
    console().print(
        f"Trace: {trace.faults:,} faults on {trace.nodes:,} nodes in {trace.days:.4g} days, "
        f"{trace.rate_per_1000_node_days:.2f} per 1,000 node-days\n"
        f"Nodes down at once: mean {trace.down_mean:.1f}, 99th percentile {trace.down_p99}\n"
        f"Sized on the first half, {fitted.spares} spares cover {fitted.coverage:.1%} of the "
        f"second half; the binomial rule's {binomial.spares} cover {binomial.coverage:.1%}\n"
    )


def _print_result(result: Simulation) -> None:
    out, (low, high) = console(), result.ci95
    interval = (
        f" (95% interval {low:.2%} to {high:.2%}, {result.replications} replications)"
        if result.replications > 1
        else ""
    )
    out.print(
        styled(f"Simulated effective training time (ETTR) {result.ettr:.2%}", "bold", interval)
    )
    out.print(
        f"{result.gpus:,} GPUs and {result.spares:,} spare nodes for {duration(result.wall_s)}: "
        f"{result.failures:,.1f} failures"
    )
    out.print(f"Policy {result.policy}, a snapshot every {duration(result.interval_s)}")
    lost = sorted(result.lost_s.items(), key=lambda item: -item[1])
    rows = [
        (cause, duration(seconds), f"{seconds / result.wall_s:.2%}")
        for cause, seconds in lost
        if seconds
    ]
    print_rows([("lost to", "time", "share"), *rows])
