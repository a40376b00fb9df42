"""Processes as the ranks of a job, joined by torch's env:// rendezvous; no launcher in between."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence

from tests.rigs.ports import reserve_port
from tests.rigs.warm import WarmProcess, search_path


def environments(
    world_size: int, env: Mapping[str, str] | None, port: int | None = None
) -> list[dict[str, str]]:
    """Of each rank."""
    port = port or reserve_port()
    common = (
        os.environ
        | {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", "PYTHONPATH": search_path()}
        | dict(env or {})
    )
    if world_size == 1:
        return [common]
    common |= {
        "WORLD_SIZE": str(world_size),
        "LOCAL_WORLD_SIZE": str(world_size),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
    }
    return [common | {"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(world_size)]


def start_ranks(
    command: Sequence[str],
    world_size: int,
    env: Mapping[str, str] | None = None,
    port: int | None = None,
) -> list[WarmProcess]:
    """Start `python *command` once per rank."""
    return [WarmProcess(command, own) for own in environments(world_size, env, port)]


def run_ranks(
    command: Sequence[str],
    world_size: int,
    env: Mapping[str, str] | None = None,
    timeout_s: float = 120,
) -> list[str]:
    """Run `python *command` once per rank and return every rank's standard output.

    AssertionError with the standard error of a rank that failed.
    """
    ranks = start_ranks(command, world_size, env)
    outputs, failures = [], []
    try:
        for rank, process in enumerate(ranks):
            out, err = process.communicate(timeout=timeout_s)
            outputs.append(out)
            if process.returncode != 0:
                failures.append(f"rank {rank} exited with {process.returncode}:\n{out}\n{err}")
    finally:
        for process in ranks:
            if process.poll() is None:
                process.kill()
                process.wait(timeout_s)
    assert not failures, "\n".join(failures)
    return outputs
