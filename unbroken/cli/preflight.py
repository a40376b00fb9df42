"""`unbroken preflight`: test the devices and links of a job's nodes before training."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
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
from unbroken.core.errors import CheckFailed

if TYPE_CHECKING:
    from unbroken.health.job.preflight import Preflight

WORKER = "unbroken.cluster.preflight"


def command(
    flags: Annotated[
        list[str] | None, typer.Argument(metavar="[torchrun flags]", show_default=False)
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Test devices and links before training, and name the bad node.

    Start it on every node with the job's torchrun flags.
    """
    with tempfile.TemporaryDirectory() as scratch:
        from unbroken.cluster import script_of, start
        from unbroken.health.files import read_json
        from unbroken.health.job.preflight import RESULT_VARIABLE, Preflight

        arguments = [*(flags or ()), "--max-restarts", "0", "--preload", "torch", "-m", WORKER]
        if (script := script_of(arguments)) != WORKER:
            raise ValueError(
                f"preflight runs no script. Remove {script!r} and give only torchrun's flags."
            )
        path = Path(scratch, "result.json")
        os.environ.update({RESULT_VARIABLE: str(path), "UNBROKEN_HEALTH": "false"})
        outcome, _ = start(arguments, say)
        if (result := read_json(path, Preflight)) is None:
            raise CheckFailed(f"the test did not finish: {outcome.reason}")
        print_result(result, _print, as_json)
    raise typer.Exit(0 if result.passed else 1)


def _print(result: Preflight) -> None:
    devices = [
        [one.node, str(one.rank), one.device, f"{one.flops / 1e9:,.0f}" if one.flops else "failed"]
        for one in result.devices
    ]
    print_rows([["node", "rank", "device", "GFLOP/s"], *devices])
    rows = [["node", "interface", "from", "state", "round trip", "loss", "Mb/s"]]
    for node, links in result.links.items():
        for link in links:
            readings = (
                (link.latency_s, 1e3, "{:.3f} ms"),
                (link.loss, 1, "{:.1%}"),
                (link.bytes_per_s, 8e-6, "{:,.0f}"),
            )
            cells = [
                "n/a" if value is None else form.format(value * scale)
                for value, scale, form in readings
            ]
            rows.append([node, link.interface, link.address, link.state, *cells])
    print_rows(rows)
    console().print(
        "",
        *result.problems,
        styled("passed", "bold green") if result.passed else styled("failed", "bold red"),
        sep="\n",
    )
