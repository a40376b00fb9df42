"""Classify a worker's exception: has the script, the data, a device or the storage failed?

The launcher waits for the end of an outage and evicts a broken device, so a plain bug must never
be taken for either. The rules in `error_rules.py` therefore skip quoted text, and the errors that a
program raises about its own values. `KeyError: 'out of memory'` is a bug in the script.

Libraries also pass errors on in their own words. `InductorError: OSError: [Errno 5] ...` has the
kind of the error in its message, and so has the KeyError in which h5py reports `errno = 5`.

Start at `read_error`. A `Link` is one exception of a printed chain, and the outermost comes first.
An error's *own words* are its text without what it quotes.
"""

from __future__ import annotations

import errno
import os
import re
import traceback
from collections.abc import Iterator
from typing import NamedTuple

from unbroken.core.restarts.failures import CauseKind, Part
from unbroken.diagnosis import error_rules as rules
from unbroken.diagnosis.stacks import Stack, is_in, without_standard
from unbroken.diagnosis.tracebacks import Link, parse_chain, parse_traceback

MAX_TEXT_CHARS = 8000
"""How much of one exception the rules read. A message may contain a whole sample."""

_LOADER_FILES = (
    "/torch/utils/data/",
    "/unbroken/data/",
    "-packages/datasets/",
    "-packages/torchdata/",
)
_SOCKET_FILES = ("/socket.py", "/ssl.py", "/http/client.py", "/asyncio/", "/urllib3/", "/httpcore")
_CACHE_FILES = (
    "/triton/runtime/cache.py",
    "/triton/compiler/compiler.py",
    "/torch/_inductor/codecache.py",
)
_ERRNO_OF_TEXT = {os.strerror(number): number for number in errno.errorcode}
_RACE_ERRNOS = (errno.ENOENT, errno.EEXIST, errno.ENOTEMPTY, errno.EBUSY)
_QUOTED = re.compile(
    r"""(?P<library>(failure( \d{1,3})?|(Client|Server) error|CUDA error \S+:\d+|FAILED at) )?"""
    r"""(?<!\w)b?('(\\.|[^'\\\n])*'|"(\\.|[^"\\\n])*")(?!\w)"""
)
"""A quoted value, or with `library` part of an error: NCCL and DeepEP quote CUDA's, httpx a status,
and torch's assertions their source file.
"""

_ERRNO = re.compile(r"[\w.]+: \[Errno (\d+)\] [^:\n]*(: \S)?")
_GENERIC = re.compile(r"(RuntimeError|Exception|SystemExit)\b")
_INNER_ERROR = re.compile(
    r"^(?! ).*(?:^|(?<=: ))(?=(\w+\.)*[A-Z]\w*(Error|Exception)(: |:?$))", re.M
)
"""A line up to the name of an error, as in "InductorError: OSError: ...". Code is indented."""

_INNER_ERRNO = re.compile(
    r"\[Errno (?P<python>\d{1,3})\] [^:\n]*(?P<path>: [^\n]+)?|\(os error (?P<rust>\d{1,3})\)|"
    r"\b(OS|Timeout|BrokenPipe|Connection\w*)Error\((?P<repr>\d{1,3}), "
)
_HDF5_ERRNO = re.compile(r"\berrno = (\d{1,3}), error message = ")
_DLOPEN_FAILURE = re.compile(
    r"ImportError: (\S+): cannot (?:open shared object file|read file data): ([\w /-]+)"
)


class Reading(NamedTuple):
    """The classification of an error.

    `line` is the line of its text that decided the kind. `broken` names the hardware that the error
    proves to be broken, if any.
    """

    kind: CauseKind
    broken: Part = ""
    line: str = ""


def read_error(message: str, stack: Stack = (), trace: str = "") -> Reading:
    """Classify an exception by its type and message, by where it was raised, and by the causes in
    its printed `trace`.
    """
    chain = parse_chain(message, stack, trace)
    outer = _causes(chain)
    causes = [*outer, *(inner for link in outer for inner in _inside(link))]
    is_refused = any(rules.REFUSAL.search(_own_words(link)) for link in causes)
    for link in causes:
        if reading := read_text(link.text) or (None if is_refused else _read_outage(link)):
            return reading._replace(kind="host_memory") if _has_failed_to_pin(link) else reading
    # After a fault of the device, the code that cleans up often fails too.
    for link in chain[len(outer) :]:
        if (reading := read_text(link.text)) and reading.kind == "device":
            return reading
    if any(rules.COMMUNICATION.search(_own_words(link)) for link in causes):
        return Reading("unknown")
    is_about_sample = is_in(stack, *_LOADER_FILES) and not rules.IN_CODE.match(chain[0].text)
    return Reading("data" if is_about_sample else "script")


def with_kernel_output(reading: Reading, output: str) -> Reading:
    """Explain an ambiguous error of the device by what a kernel has printed before it stopped.

    After a kernel's assertion or timeout, all later calls to the device fail.
    """
    if reading.broken or reading.kind not in ("device", "unknown"):
        return reading
    if found := rules.KERNEL_ASSERTION.search(output):
        return Reading("script", line=found[0])
    if found := rules.KERNEL_TIMEOUT.search(output):
        return Reading("timeout", line=found[0])
    return reading


def kind_of(message: str, stack: Stack = ()) -> CauseKind:
    """Classify an exception by its type and message, and by where it was raised."""
    return read_error(message, stack).kind


def kind_of_exception(error: BaseException) -> CauseKind:
    """Classify a live exception as the launcher will, with its causes."""
    trace = "".join(traceback.format_exception(error))
    return read_error(
        "".join(traceback.format_exception_only(error)), parse_traceback(trace), trace
    ).kind


def is_consequence(error: BaseException) -> bool:
    """Return True for an error that only says that another rank has failed or gone."""
    return kind_of(f"{type(error).__name__}: {error}") == "peer"


def original_error(message: str) -> str:
    """Return the error of a DataLoader's worker or a spawned rank, which PyTorch wraps in another
    one, or else the message.
    """
    return parse_chain(message)[0].text


def read_text(text: str) -> Reading | None:
    """Apply the rules for memory, devices and collectives to one error."""
    words = _own_words(Link(text))
    for rule in rules.RULES:
        if (found := re.search(rule.pattern, words, re.MULTILINE)) and re.search(
            rule.context, words
        ):
            return Reading(rule.kind, rule.broken, _line_at(found, text))
    return None


def _causes(chain: list[Link]) -> list[Link]:
    """Return the error and those that have led to it.

    A bug in an `except` block has nothing to do with the error that it handles. The handled error
    therefore counts only if the outer one was raised `from` it, has a type that may wrap errors, or
    repeats its message.
    """
    causes = chain[:1]
    for link in chain[1:]:
        outer = causes[-1].text
        is_wrapper = not (rules.PLAIN.match(outer) or _GENERIC.match(outer) or _ERRNO.match(outer))
        is_repeated = (link.text.partition(": ")[2].strip() or link.text) in outer
        if not (link.is_cause or is_wrapper or is_repeated):
            break
        causes.append(link)
    return causes


def _inside(link: Link) -> Iterator[Link]:
    """Yield the errors that a message passes on, each as if it had been raised itself."""
    text = link.text[:MAX_TEXT_CHARS]
    if _ERRNO.match(text):
        return
    unquoted = _QUOTED.sub(lambda found: "'" * len(found[0]), text)
    starts = [found.end() for found in _INNER_ERROR.finditer(unquoted) if found.end()]
    if starts and not rules.PLAIN.match(text):
        # The last error is the innermost one, or ends the traceback of a compiler's worker.
        inner = Link(text[starts[-1] :], parse_traceback(text[: starts[-1]]) or link.stack)
        yield from (inner, *_inside(inner))
    elif error := _system_error(text, unquoted):
        yield Link(f"OSError: {error}", link.stack)


def _system_error(text: str, unquoted: str) -> str:
    """Return the failure of a system call that a message reports, in Python's words, or ""."""
    # A KeyError quotes all of its message, so quotes do not hide HDF5's words.
    if found := _HDF5_ERRNO.search(text):
        number, path = int(found[1]), ": an HDF5 file"
    elif found := _INNER_ERRNO.search(unquoted):
        number = int(found["python"] or found["rust"] or found["repr"])
        path = text[slice(*found.span("path"))]
    elif (found := _DLOPEN_FAILURE.match(text)) and found[2] in _ERRNO_OF_TEXT:
        number, path = _ERRNO_OF_TEXT[found[2]], f": {found[1]}"
    else:
        return ""
    return f"[Errno {number}] {os.strerror(number)}{path}"


def _has_failed_to_pin(link: Link) -> bool:
    """Return True if the device's driver has run out of pinned host memory.

    The driver's error is the same for device memory, so the code that raised it decides.
    """
    return "error: out of memory" in link.text and bool(rules.PINNING.search(link.code))


def _read_outage(link: Link) -> Reading | None:
    words = _own_words(link)
    # Two errors only look like an outage: the lost connection to a DataLoader's worker that has
    # died, and the EIO with which FFmpeg (`av`) reports a damaged video.
    if is_in(link.stack[:1], "/multiprocessing/") or words.startswith("av."):
        return None
    if found := _ERRNO.match(words):
        number, has_path = int(found[1]), bool(found[2])
        if number in rules.FILE_ERRNOS or _is_cache_race(number, link.stack):
            return Reading("storage", line=_line_at(found, link.text))
        if number in rules.CONNECTION_ERRNOS:
            is_socket = is_in(link.stack[:1], *_SOCKET_FILES) or not words.startswith(
                "TimeoutError"
            )
            return Reading(
                "service" if is_socket and not has_path else "storage",
                line=_line_at(found, link.text),
            )
    if found := rules.OUTAGE.search(words):
        return Reading(
            "storage" if rules.BUCKET.search(words) else "service", line=_line_at(found, link.text)
        )
    if found := rules.FILE_FAULT.search(words):
        return Reading("storage", line=_line_at(found, link.text))
    if words.startswith("TimeoutError") and is_in(link.stack[:1], "/socket.py", "/ssl.py"):
        return Reading("service", line=link.text)
    return None


def _is_cache_race(number: int, stack: Stack) -> bool:
    """Return True if a compiler's cache has changed under it, as when nodes share that folder."""
    # A compiler that is not installed gives ENOENT too.
    if number not in _RACE_ERRNOS or is_in(stack[:1], "/subprocess.py"):
        return False
    libraries = [frame for frame in without_standard(stack) if "unbroken/" not in frame.module]
    return is_in(libraries[:1], *_CACHE_FILES)


def _own_words(link: Link) -> str:
    """Return the text without what it quotes, line for line."""
    if rules.PLAIN.match(link.text):
        return ""
    return _QUOTED.sub(
        lambda found: found[0] if found["library"] else "''", link.text[:MAX_TEXT_CHARS]
    )


def _line_at(found: re.Match[str], text: str) -> str:
    return text.split("\n")[found.string.count("\n", 0, found.start())].strip()
