"""`unbroken plan`: compare recovery strategies for a job, or rank a list of jobs."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import asdict

from unbroken.cli import planning
from unbroken.cli.output import JsonOption, console, print_json, print_rows, styled
from unbroken.cli.progress import showing_progress
from unbroken.core.ports import SystemClock, unix_time
from unbroken.core.readable.amounts import counted, size
from unbroken.planner.quantities import Money, duration, to_money

if TYPE_CHECKING:
    from unbroken.planner.scenario import Scenario
    from unbroken.planner.strategies import Plan


def command(
    *,
    params: planning.ParamsOption = None,
    gpus: planning.GpusOption = None,
    days: planning.DaysOption = None,
    preset: planning.PresetOption = "meta-rsc1",
    run: planning.FromOption = None,
    price: Annotated[
        str, typer.Option(metavar="AMOUNT", help="Price of a GPU-hour, such as 2.50 or '2,30 EUR'.")
    ] = "2.50 USD",
    settings: planning.SetOption = None,
    explain: planning.ExplainOption = False,
    jobs: Annotated[
        str | None,
        typer.Option(
            metavar="FILE", help="Rank the jobs of a CSV: job, nodes, value, hours, deadline."
        ),
    ] = None,
    node_risks: Annotated[
        str | None,
        typer.Option(
            metavar="PATH",
            help=(
                "With --jobs: the free nodes, as a CSV (node, risk) or a folder with health "
                "verdicts."
            ),
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Compare recovery strategies and recommend settings, or rank jobs."""
    from unbroken.planner.strategies import FORMULAS, make_plan

    given = planning.given_inputs(settings, gpus=gpus, params=params, days=days)
    if jobs is not None:
        _rank(
            jobs,
            node_risks,
            planning.scenario_of(given, None, preset).nodes if given else None,
            as_json,
        )
        return
    if node_risks is not None:
        raise ValueError("--node-risks assigns nodes to jobs: also pass --jobs FILE")
    with showing_progress("Planning", as_json):
        scenario = planning.scenario_of(given, run, preset)
        plan = make_plan(scenario, planning.parsed("--price", price, to_money))
    if as_json:
        print_json(
            asdict(plan)
            | {"preset": preset.lower(), "inputs": scenario.inputs(), "formulas": FORMULAS}
        )
        return
    _print_inputs(plan, scenario, preset)
    _print_table(plan)
    _print_advice(plan, scenario)
    if explain:
        planning.print_inputs(scenario)
        console().print("", *FORMULAS, sep="\n")


def _print_inputs(plan: Plan, scenario: Scenario, preset: str) -> None:
    from unbroken.planner.sanity import describe_model

    out = console()
    size_of_job = f"{_counted(plan.gpus, 'GPU')} on {_counted(plan.nodes, 'node')}"
    out.print(
        f"Forecast for {describe_model(scenario)}, {size_of_job}, {_counted(plan.days, 'day')} at "
        f"{plan.price} per GPU-hour"
    )
    source = scenario.sources.get("failure_rate", f"preset {preset.lower()}")
    crashes = (
        f" and {scenario.crashes_per_day:.3g} crashes a day" if scenario.crashes_per_day else ""
    )
    failures = "no failures" if plan.mtbf_s is None else f"one failure per {duration(plan.mtbf_s)}"
    out.print(
        f"{scenario.failure_rate:g} faults per 1,000 node-days ({source}){crashes}: {failures}"
    )
    for warning in plan.warnings:
        out.print(styled("Warning:", "bold yellow", f" {warning}"))


def _print_table(plan: Plan) -> None:
    strategies, currency = plan.strategies, plan.price.currency
    print_rows(
        [
            ["", *(one.name for one in strategies)],
            ["ETTR", *(f"{one.ettr:.2%}" for one in strategies)],
            ["interval", *(duration(one.interval_s) for one in strategies)],
            ["recovery", *(duration(one.recovery_s) for one in strategies)],
            ["work at risk", *(duration(one.work_at_risk_s) for one in strategies)],
            ["RAM per node", *(size(one.memory_bytes_per_node) for one in strategies)],
            ["storage", *(size(one.storage_bytes) for one in strategies)],
            ["spare nodes", *(f"{one.spares:,}" for one in strategies)],
            ["waiting for repairs", *(f"{one.waiting:.2%}" for one in strategies)],
            [f"lost time {currency}", *(str(Money(one.lost_time_cost)) for one in strategies)],
            [f"spares {currency}", *(str(Money(one.spares_cost)) for one in strategies)],
            [f"storage {currency}", *(str(Money(one.storage_cost)) for one in strategies)],
            [f"cost {currency}", *(str(Money(one.cost)) for one in strategies)],
        ]
    )
    legend = [f"{one.name}: {one.description}" for one in strategies]
    console().print(
        "",
        "ETTR: the effective training time ratio, productive time divided by wall time",
        *legend,
        "",
        sep="\n",
    )


def _print_advice(plan: Plan, scenario: Scenario) -> None:
    out = console()
    (best,) = [one for one in plan.strategies if one.name == plan.recommended]
    spares = _counted(plan.spares, "spare node")
    where = (
        f" Run it on {_counted(plan.nodes + plan.spares, 'node')}."
        if best.name == "barrier" and plan.spares
        else ""
    )
    if current := plan.current:
        out.print(
            f"As the run is now, with a checkpoint every {duration(current.interval_s)}: ETTR "
            f"{current.ettr:.2%}, cost {Money(current.cost, plan.price.currency)}."
        )
    out.print(
        styled(
            f"Recommended: {plan.recommended}",
            "bold green",
            f", with {spares}.{where}\n  {plan.command}",
        )
    )
    out.print(f"For an unchanged command that is built on a trainer:\n  {plan.attach_command}")
    if scenario.node_faults_per_s:
        if plan.spares:
            weighed = (
                "Without a spare, the cost would be "
                f"{Money(plan.cost_without_spares, plan.price.currency)}."
            )
        else:
            weighed = f"The job is expected to wait for repairs {best.waiting:.1%} of the time."
        out.print(
            f"\n{weighed} A repair is taken to last {duration(scenario.repair_s)}. "
            "If your scheduler or cloud replaces a node sooner, say so with --set repair_s=30min."
        )
    if memory := plan.memory_snapshots:
        survived = "A failed worker or node" if plan.nodes > 1 else "A failed worker"
        out.print(
            "\n"
            f"To write less, keep most snapshots in memory. {survived} resumes from those, and "
            f"the loss of the whole job costs up to {duration(memory.lose_at_most_s)}. The table "
            "does not forecast this variant.\n"
            f"  {memory.command}"
        )
    if more := plan.with_run:
        saving = Money(more.saving, plan.price.currency)
        out.print(
            "\n"
            f"A loop that is written with unbroken.Run can also use {more.policy}. With "
            f"{_counted(more.spares, 'spare node')}, that would save {saving}.\n"
            f"  {more.command}"
        )


def _counted(number: float, noun: str) -> str:
    return counted(round(number, 8), noun) if number else f"no {noun}"


def _rank(path: str, risks_path: str | None, capacity: int | None, as_json: bool) -> None:
    from unbroken.health.verdicts import daily_risks
    from unbroken.planner.jobs import place_jobs, read_jobs, read_risks

    now_s = unix_time(SystemClock())
    jobs, risks = read_jobs(path, now_s), {}
    if risks_path:
        risks = (
            daily_risks(Path(risks_path), now_s)
            if Path(risks_path).is_dir()
            else read_risks(risks_path)
        )
    placements = place_jobs(jobs, risks, capacity)
    if as_json:
        print_json({"jobs": placements})
        return
    if not risks_path and capacity is None:
        console().print(
            "Assuming just enough nodes for the largest job. Pass --node-risks FILE or --gpus N "
            "for the real capacity."
        )
    rows = [["rank", "job", "starts", "reason"]]
    for one in placements:
        starts = (
            "never"
            if one.start_s is None
            else f"in {duration(one.start_s)}"
            if one.start_s
            else "now"
        )
        rows.append([str(one.rank), one.job, starts, one.reason])
    print_rows(rows)
    console().print("", *(one.command for one in placements), sep="\n")
