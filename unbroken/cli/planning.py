"""Options and output shared by `status`, `report`, `plan` and `simulate`."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from unbroken.cli.output import mention_other_trainings, print_rows
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.options.intervals import to_seconds
from unbroken.planner.quantities import to_money, to_number

if TYPE_CHECKING:
    from unbroken.planner.scenario import Scenario
    from unbroken.store.repository import Repository
    from unbroken.web.watcher import Options

T = TypeVar("T")

GpusOption = Annotated[str | None, typer.Option(metavar="N", help="GPUs of the job.")]
ParamsOption = Annotated[
    str | None, typer.Option(metavar="N", help="Model parameters. Default: 70B.")
]
DaysOption = Annotated[
    str | None, typer.Option(metavar="D", help="Wall time of the job. Default: 30.")
]
PresetOption = Annotated[
    str,
    typer.Option(
        metavar="NAME", help="Published failure rate: good, meta-rsc2, llama3 or meta-rsc1."
    ),
]
FromOption = Annotated[
    str | None,
    typer.Option(
        "--from",
        metavar="DIR",
        help="Use the values measured in this run.",
        callback=mention_other_trainings,
    ),
]
SetOption = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="NAME=VALUE", help="Set a planner input; see plan --explain."),
]
ExplainOption = Annotated[
    bool,
    typer.Option(
        "--explain", help="Show every input and whether it is measured, published or assumed."
    ),
]
PriceOption = Annotated[
    str | None,
    typer.Option(metavar="AMOUNT", help="Price of a GPU-hour, such as 2.50 or '2,30 EUR'."),
]
BudgetOption = Annotated[
    str | None,
    typer.Option(metavar="AMOUNT", help="Warn if the forecast total is higher, such as 250k."),
]


def _step_count(steps: int | None) -> int | None:
    # Typer's own `max` would be printed in the help.
    if steps is not None and not 1 <= steps <= 1 << 62:
        raise typer.BadParameter("must be from 1 to 2**62")
    return steps


TotalStepsOption = Annotated[
    int | None,
    typer.Option(
        callback=_step_count, metavar="N", help="Length of the run, if it is not recorded."
    ),
]


@contextlib.contextmanager
def opened(directory: str, lineage: str = MAIN_LINEAGE) -> Iterator[Repository]:
    """Open DIR or DIR@BRANCH for reading. Errors inside the block name the folder."""
    from unbroken.checkpoint.reference import chosen_lineage
    from unbroken.store.repository import Repository, naming
    from unbroken.store.tiers.choose import name_of, tier_at

    folder, lineage = chosen_lineage(directory, lineage)
    tier = tier_at(folder)
    with naming(name_of(tier)):
        yield Repository.open(tier, lineage)


def parsed(option: str, text: str, parse: Callable[[str], T]) -> T:
    """Parse an option's value, and name the option in the ValueError."""
    try:
        return parse(text)
    except ValueError as error:
        raise ValueError(f"{option} {text[:80]!r}: {error}") from None


def watched(
    directory: str, lineage: str, price: str | None, budget: str | None, total_steps: int | None
) -> tuple[str, Options]:
    """Return the run folder and a `Watcher`'s options, for `status`, `report` and `dashboard`.

    The options have the branch's name, which the watcher looks up at each update.
    """
    from unbroken.checkpoint.reference import chosen_lineage, parse_place
    from unbroken.reporting.budget import common_currency
    from unbroken.web.watcher import Options

    if budget is not None and price is None:
        raise ValueError(
            "--budget needs the price of a GPU-hour: also pass --price, such as --price 2.50"
        )
    per_hour = None if price is None else parsed("--price", price, to_money)
    limit = None if budget is None else parsed("--budget", budget, to_money)
    if per_hour is not None:
        common_currency(per_hour, limit)
    chosen_lineage(directory, lineage)  # it refuses a step, and two different names
    place = parse_place(directory)
    name = lineage if place.lineage == MAIN_LINEAGE else place.lineage
    return place.directory, Options(
        lineage=name, price=per_hour, budget=limit, total_steps=total_steps
    )


def input_value(name: str, text: str) -> float:
    """Parse the value of a scenario's input. Times may have a unit."""
    if name.endswith("_s") and not name.endswith("per_s"):
        with contextlib.suppress(ValueError):
            return to_seconds(text)
    return -1 if (name, text) == ("spares", "-1") else parsed(name, text, to_number)


def given_inputs(settings: Sequence[str] | None, **options: str | None) -> dict[str, float]:
    """Collect the inputs from `--set` and from the options of the same name."""
    given = {
        name: parsed(f"--{name}", text, to_number)
        for name, text in options.items()
        if text is not None
    }
    for setting in settings or ():
        name, text = split_setting("--set", setting)
        given[name] = input_value(name, text)
    return given


def split_setting(option: str, setting: str) -> tuple[str, str]:
    """Split NAME=VALUE."""
    name, equals, text = setting.partition("=")
    if not equals:
        raise ValueError(
            f"{option} {setting!r}: write NAME=VALUE, such as detect_s=30; --explain lists the "
            "names"
        )
    return name.strip().lower().replace("-", "_"), text


def scenario_of(
    given: Mapping[str, float],
    run: str | None,
    preset: str,
    traced: Mapping[str, float] | None = None,
) -> Scenario:
    """Build the scenario from the options, the run of `--from`, and the values of a trace."""
    from unbroken.planner.scenario import build_scenario
    from unbroken.reporting.calibration import calibrate

    measured = dict(traced or {})
    gpus = given.get("gpus", measured.get("gpus"))
    if run is not None:
        with opened(run) as repository:
            measured = calibrate(repository, None if gpus is None else int(gpus)) | measured
    elif gpus is None:
        raise ValueError(
            "give the size of the job, such as --gpus 1024, or a run to measure with --from DIR"
        )
    if "params" in given:
        measured.pop("state_bytes", None)
    return build_scenario(given, measured, preset)


def print_inputs(scenario: Scenario) -> None:
    """Print every input with its source."""
    print_rows(
        [
            ("input", "value", "source", ""),
            *((one.name, f"{one.value:g}", one.source, one.meaning) for one in scenario.inputs()),
        ]
    )
