"""`unbroken selftest`: its options and its table."""

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING, Annotated

import typer

from unbroken.cli.output import (
    JsonOption,
    console,
    print_result,
    print_rows,
    say,
    styled,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.errors import MissingExtra
from unbroken.core.interpreter.floors import require_torch
from unbroken.core.readable.amounts import size

if TYPE_CHECKING:
    from unbroken.cli.selftest.main import JobResult, SelfTestResult

HEADER = ("job", "equal bits", "device memory", "host memory", "throughput", "repeated", "restart")

STAGES = {
    "exit": "until all workers had exited",
    "release": "until their devices were free",
    "start": "until the new ones ran",
    "set_up": "for the script's set-up",
    "restore": "to restore",
    "first_step": "for the first step",
}


def command(
    *,
    device: Annotated[
        str, typer.Option(metavar="TYPE", help="Such as cuda or cpu. Fails if there is none.")
    ] = "auto",
    jobs: Annotated[
        list[str] | None,
        typer.Option(
            "--job", metavar="NAME", help="ddp, fsdp2, bf16, full, zero3 or qlora. Repeatable."
        ),
    ] = None,
    ranks: Annotated[
        int | None,
        typer.Option(min=1, metavar="N", help="By default one per device, or 3 on CPUs."),
    ] = None,
    steps: Annotated[
        int | None,
        typer.Option(min=10, metavar="N", help="By default 200, or 40 with the small model."),
    ] = None,
    small: Annotated[
        bool, typer.Option("--small", help="Use the CPUs' small model on accelerators too.")
    ] = False,
    scratch: Annotated[
        str | None, typer.Option(metavar="DIR", help="Where to put the temporary run folders.")
    ] = None,
    fill: Annotated[
        int,
        typer.Option(
            min=1, max=60, metavar="PERCENT", help="Of each device, for the state of the job full."
        ),
    ] = 15,
    as_json: JsonOption = False,
) -> None:
    """Run small unchanged jobs on this machine's devices, plainly and attached with a kill.

    Exits with 1 unless their bits are equal. The job bf16 may differ by rounding.
    """
    if find_spec("torch") is None:
        raise MissingExtra("torch", "torch")
    require_torch()
    with showing_progress("Starting", as_json):
        from unbroken.cli.selftest.main import run_selftest

        result = run_selftest(
            device,
            jobs or (),
            say,
            ranks=ranks,
            steps=steps,
            is_small=small,
            scratch=scratch,
            fill=fill,
        )
    print_result(result, _print, as_json)
    raise typer.Exit(0 if result.passed else 1)


def _print(result: SelfTestResult) -> None:
    out = console()
    print_rows([HEADER, *map(_row, result.jobs)])
    out.print(
        "\nMemory is what attaching adds, and throughput is relative to the plain job. One kill "
        "cost the repeated steps and the restart."
    )
    for job in result.jobs:
        if job.stages_s:
            stages = ", ".join(
                f"{time:.1f} s {STAGES[name]}" for name, time in job.stages_s.items()
            )
            state = size(job.state_bytes or 0)
            out.print(f"{job.job}, with {state} of state on each device, took {stages}.")
        if job.detail:
            out.print(
                styled(
                    f"{job.job}: {job.verdict}. ",
                    "dim" if job.verdict in ("skipped", "close") else "red",
                    job.detail,
                )
            )
    if rates := result.rates:
        out.print(
            f"A snapshot copies {rates.ring_bytes_per_s / 1e9:.1f} GB/s with {rates.threads} "
            f"threads, over a link of {rates.link_bytes_per_s / 1e9:.1f} GB/s. The device "
            f"fingerprints {rates.fingerprint_bytes_per_s / 1e9:.0f} GB/s."
        )
    where = f" on {result.ranks} x {result.device} with torch {result.torch_version}."
    if result.device == "cpu":
        where += " No accelerator was tested."
    if result.passed:
        out.print(styled("passed", "bold green", where))
    else:
        out.print(
            styled("failed", "bold red", f"{where} The output and the runs are in {result.folder}")
        )
    out.print(styled("For a bug report, attach ", "", str(result.file)))


def _row(job: JobResult) -> list[str]:
    figures = (
        (job.added_device_bytes, 1e-6, "{:+,.0f} MB"),
        (job.added_host_bytes, 1e-6, "{:+,.0f} MB"),
        (job.throughput, 1, "{:.2f}"),
        (job.steps_repeated, 1, "{}"),
        (job.restart_s, 1, "{:.1f} s"),
    )
    equal = {True: "yes", False: "no", None: job.verdict}[job.equal_bits]
    return [
        job.job,
        equal,
        *("n/a" if value is None else form.format(value * scale) for value, scale, form in figures),
    ]
