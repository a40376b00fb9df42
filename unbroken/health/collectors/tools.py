"""Run vendor tools and user checks, and scrape a DCGM exporter, with limits on time and output."""

from __future__ import annotations

import atexit
import contextlib
import os
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Sequence
from functools import partial
from urllib.parse import SplitResult, urlsplit

import msgspec

from unbroken.core.host.http import request
from unbroken.core.host.os import kill_group, memory_file, wait_any
from unbroken.health.formats import dcgm
from unbroken.health.records import MAX_MESSAGE_CHARS, MIB, Event, Sample

MAX_OUTPUT_BYTES = 4 * MIB


def run(command: Sequence[str], timeout_s: float, stdin: bytes = b"") -> tuple[int, str]:
    """Run a command without a shell. Return its exit code and its combined output.

    Raises:
        FileNotFoundError: The program is not installed.
        TimeoutError: It ran for too long, and was killed together with its children.
        ValueError: It printed more than `MAX_OUTPUT_BYTES`.
    """
    if shutil.which(command[0]) is None:
        raise FileNotFoundError("not installed")
    deadline, output = time.monotonic() + timeout_s, bytearray()
    # The input is a memory file, because writing to a pipe blocks if the command does not read.
    with open(memory_file("stdin", len(stdin), fill=False), "rb") as source:
        os.pwrite(source.fileno(), stdin, 0)
        process = subprocess.Popen(
            command,
            0,
            stdin=source,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    with process:
        assert process.stdout is not None
        # The command has its own session, which Ctrl-C does not reach, so kill it at our exit.
        kill = atexit.register(partial(kill_group, process.pid))
        try:
            while (left := deadline - time.monotonic()) > 0 and wait_any(
                [process.stdout.fileno()], left
            ):
                chunk = process.stdout.read(1 << 16)
                if not chunk:
                    break
                output += chunk
                if len(output) > MAX_OUTPUT_BYTES:
                    raise ValueError(f"more than {MAX_OUTPUT_BYTES // MIB} MiB of output")
            return process.wait(max(0, deadline - time.monotonic())), output.decode(
                errors="replace"
            )
        except subprocess.TimeoutExpired:
            raise TimeoutError(f"no answer within {timeout_s:g} s") from None
        finally:
            # A process stuck in a driver survives this. It then blocks its collector's thread, so
            # no second one is started.
            if process.returncode is None:
                kill()
            atexit.unregister(kill)


def read_tool(command: Sequence[str], parse: Callable[[str], Sample], timeout_s: float) -> Sample:
    """Run a vendor tool and parse its output.

    These tools also exit with an error when they have a fault to report.
    """
    code, output = run(command, timeout_s)
    try:
        return parse(output)
    except (ValueError, msgspec.DecodeError) as error:
        raise ValueError(
            f"exit code {code}, {error}: {output.strip()[:MAX_MESSAGE_CHARS]}"
        ) from None


def check_command(text: str) -> list[str]:
    """Split the value of `--check` into arguments. Raises ValueError if it names no program."""
    try:
        command = shlex.split(text)
    except ValueError as error:
        raise ValueError(f"--check: {error}. Quote it as in a shell.") from None
    if not command or shutil.which(command[0]) is None:
        raise ValueError(
            f"--check {''.join(command[:1])!r}: no such executable. Give a program on PATH or its "
            "full path."
        )
    return command


def check_name(command: Sequence[str]) -> str:
    """Name a check by its program.

    Its arguments may hold secrets, and the name reaches the journal, verdicts and webhooks.
    """
    return f"check {os.path.basename(command[0])}"


def read_check(command: Sequence[str], timeout_s: float) -> Sample:
    """Run a user's check.

    As for Nagios plugins, exit code 0 is healthy, 2 is failing and any other is suspect.
    """
    code, output = run(command, timeout_s)
    if code == 0:
        return Sample()
    summary = (
        f"{check_name(command)} exited with code {code}: "
        f"{output.strip()[:MAX_MESSAGE_CHARS] or 'no output'}"
    )
    event = Event(
        "check",
        "host",
        "failing" if code == 2 else "suspect",
        summary,
        "Fix what the check reports.",
    )
    if "ECC" in summary:  # the check's own words are all that is known
        event.is_ecc = True
    return Sample(events=[event])


def exporter_url(text: str) -> SplitResult:
    """Parse the value of `--dcgm`. Raises ValueError if it is no HTTP address."""
    with contextlib.suppress(ValueError):
        url = urlsplit(text if "://" in text else f"http://{text}")
        if (
            url.scheme in ("http", "https")
            and url.hostname
            and url.port != 0
            and url.username is None
        ):
            return url
    raise ValueError(
        "--dcgm needs an HTTP address without credentials, such as http://localhost:9400/metrics."
    )


def read_exporter(url: SplitResult, timeout_s: float) -> Sample:
    """Scrape a DCGM exporter. Raises OSError or ValueError."""
    url = url._replace(path=url.path.rstrip("/") or "/metrics")
    status, body, is_whole = request("GET", url, timeout_s=timeout_s, max_bytes=MAX_OUTPUT_BYTES)
    if status != 200:
        raise ValueError(f"HTTP status {status}")
    if not is_whole:
        raise ValueError(f"the response is truncated or exceeds {MAX_OUTPUT_BYTES // MIB} MiB")
    sample = dcgm.parse(body.decode(errors="replace"))
    if not sample.devices:
        raise ValueError("the response has no GPU metrics")
    return sample
