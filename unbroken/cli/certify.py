"""`unbroken certify`: prove that a run was unbroken, and print the `Certificate`.

A run is *certified* if no check has found a problem. Its *grade* says how much that proves, and
`ANSWERS` has the meaning of each. Each resume also has a *verdict* of its own.
"""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING, Annotated

import typer
from rich.table import Table

from unbroken.cli.branches import open_branch
from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineageOption,
    console,
    print_result,
    styled,
    table_of,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.journal.records import MAIN_LINEAGE

if TYPE_CHECKING:
    from unbroken.checkpoint.certificate.certify import Certificate
    from unbroken.checkpoint.certificate.resumes import Resume

MAX_SAMPLES_SHOWN = 16
MAX_REASONS_SHOWN = 3

ANSWERS = {
    "exact": "The run equals its reference bit for bit, up to step {step:,}.",
    "sequence": "The run is intact up to step {step:,}, and each step counts once.",
    "tolerance": "The run is intact up to step {step:,}, but has resumed from quantised weights.",
    "inexact": "The run is intact up to step {step:,}, but may differ from an uninterrupted one.",
    "approximate": "The run is intact up to step {step:,}, but some steps lack samples.",
}
NOT_COMPARED = "no step could be compared with its first attempt"
_VERDICTS = ("verified", "not verified", "inexact")
_DIFFERING = ("inexact", "approximate")
_CHECK_RESULTS = {True: "yes", False: "no", None: "not checked"}


def command(
    directory: DirArgument,
    *,
    against: Annotated[
        str | None,
        typer.Option(
            metavar="DIR",
            help="An uninterrupted run to compare with, step by step.",
            show_default=False,
        ),
    ] = None,
    lineage: LineageOption = MAIN_LINEAGE,
    against_lineage: Annotated[
        str, typer.Option(metavar="NAME", help="Branch of the reference to use.")
    ] = MAIN_LINEAGE,
    details: Annotated[
        bool, typer.Option("--details", help="Also show the counts, and what was not checked.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Verify the stored bytes, and that each step was applied once.

    With `Batches` or `Sampler`, also check each step's samples. Exits with 1 if a check fails,
    or if the results differ from an uninterrupted run's.
    """
    from unbroken.checkpoint.reference import chosen_lineage

    with showing_progress("Certifying", as_json):
        if against is not None:
            against, against_lineage = chosen_lineage(against, against_lineage)
        certificate = open_branch(directory, lineage).certify(against, against_lineage)
    print_result(certificate, lambda found: _print(found, details=details), as_json)
    raise typer.Exit(0 if certificate.certified and certificate.grade not in _DIFFERING else 1)


def _facts(certificate: Certificate) -> Table:
    ranks = ", then ".join(f"{size:,}" for size, _ in groupby(certificate.world_sizes))
    counts = {
        "Steps": certificate.steps,
        "Starts": certificate.generations,
        "Repeated steps": certificate.steps_lost_total,
        "Skipped steps": certificate.num_skipped,
        "Rollbacks": certificate.num_rollbacks,
        "Checkpoints": certificate.num_checkpoints,
    }
    checks = {
        "Each sample in its step": certificate.samples_exactly_once,
        "Repeated steps are equal": certificate.superseded_equal,
        "Losses equal the reference": certificate.losses_equal,
        "State equals the reference": certificate.state_root_equal,
    }
    rows = [
        ("Ranks", ranks),
        *((name, f"{count:,}") for name, count in counts.items()),
        *((name, _CHECK_RESULTS[result]) for name, result in checks.items()),
    ]
    if certificate.fell_back:
        rows.append(("Damage", "an older checkpoint replaced a damaged one"))
    return table_of((), [*rows, ("Hash of the state", certificate.final_root)])


def answer(certificate: Certificate) -> str:
    """Return the line for a certified run. It names the resume that says most against the run."""
    line = ANSWERS[certificate.grade].format(step=certificate.final_step)
    resumes = certificate.resumes
    if not resumes or certificate.grade == "exact":  # the reference has confirmed all of them
        return line
    worst = max(resumes, key=lambda one: (_VERDICTS.index(one.verdict), bool(one.reasons)))
    num_alike = sum(one.verdict == worst.verdict for one in resumes)
    if num_alike == 1 == len(resumes):
        return f"{line} The resume {_describe(worst)}."
    if worst.verdict == "verified":
        return f"{line} All {num_alike:,} resumes are verified."
    return (
        f"{line} Resumes that are {worst.verdict}: {num_alike:,} of {len(resumes):,}. "
        f"The resume {_describe(worst)}."
    )


def _describe(resume: Resume) -> str:
    text = f"from step {resume.step:,} is {resume.verdict}"
    if resume.verdict == "verified":
        return text
    return f"{text}: {'; '.join(resume.reasons[:MAX_REASONS_SHOWN]) or NOT_COMPARED}"


def _print(certificate: Certificate, *, details: bool) -> None:
    """Print the answer, and whatever has changed the results. The rest needs `details`."""
    from unbroken.checkpoint.certificate.certify import NO_STEPS

    if certificate.problems == [NO_STEPS]:
        console().print(
            f"The checkpoints up to step {certificate.final_step} are intact, but {NO_STEPS}."
        )
        return
    if certificate.certified:
        console().print(answer(certificate))
    else:
        console().print("The run cannot be certified, because of the problems below.")
    if details:
        console().print(_facts(certificate))
    _print_departures(certificate)
    _print_limits(certificate, details=details)
    if details:
        _print_details(certificate)
    for problem in certificate.problems:
        console().print(styled("problem", "red", f": {problem}"))
    _print_verdict(certificate, details=details)


def _print_departures(certificate: Certificate) -> None:
    for branched in certificate.branches:
        console().print(
            f"lineage {branched.lineage}: from {branched.parent} at step {branched.step}, "
            f"generation {branched.generation}"
        )
        for change in branched.changes:
            console().print(
                f"  changed on purpose: {change.pointer}: {change.before} -> {change.after}"
            )
    for notice in certificate.step_downs:
        console().print(styled("stepped down", "yellow", f": {notice}"))
    for step in certificate.skipped:
        console().print(f"skipped: step {step.step}: {step.reason}")
    for corruption in certificate.corruptions:
        console().print(f"rolled back: {corruption}")
    for found in certificate.approximations:
        samples = " ".join(map(str, found.samples[:MAX_SAMPLES_SHOWN]))
        if len(found.samples) > MAX_SAMPLES_SHOWN:
            samples += " ... (see --json)"
        console().print(
            f"approximated: step {found.step}: {found.compensation}, without samples {samples}"
        )


def _print_limits(certificate: Certificate, *, details: bool) -> None:
    """Print what limits the grade. For the two best grades, that needs `details`."""
    is_success = certificate.certified and certificate.grade in ("sequence", "exact")
    if details or not is_success:
        for difference in certificate.differences:
            console().print(styled("limit", "yellow", f": {difference}"))


def _print_details(certificate: Certificate) -> None:
    for resume in certificate.resumes:
        console().print(f"the resume {_describe(resume)}")
    for rescue in certificate.rescues:
        console().print(f"after a failure: {rescue}")
    for one in certificate.condemned:
        console().print(f"condemned: step {one.step} of generation {one.generation}: {one.reason}")
    if certificate.quantised:
        console().print(
            "kept as quantised checkpoints, not as saved: steps "
            f"{', '.join(map(str, certificate.quantised))}"
        )
    for claim in certificate.unchecked:
        console().print(f"not checked: {claim}")
    if certificate.certified and certificate.grade == "sequence":
        console().print(
            "To test for the grade exact, train again under unbroken without a failure, and pass "
            "that run folder to --against."
        )


def _print_verdict(certificate: Certificate, *, details: bool) -> None:
    if certificate.finished is False:
        planned = f" of {certificate.total_steps:,}" if certificate.total_steps else ""
        covered = f": the certificate covers the run up to step {certificate.final_step:,}{planned}"
        console().print(styled("unfinished", "yellow", covered))
    if not certificate.certified:
        console().print(styled("not certified", "red"))
    elif certificate.grade in _DIFFERING:
        meaning = ": the stored history is intact, but differs from an uninterrupted run"
        console().print(styled(f"grade {certificate.grade}", "yellow", meaning))
    elif details or certificate.grade != "sequence":  # the usual grade adds nothing to the answer
        console().print(styled("certified", "green", f", grade {certificate.grade}"))
