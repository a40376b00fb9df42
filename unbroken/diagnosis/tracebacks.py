"""Parse a printed traceback into its chain of exceptions, which `errors.py` then classifies."""

from __future__ import annotations

import itertools
import re
from typing import NamedTuple

from unbroken.diagnosis.stacks import Frame, Stack

HEADER = "Traceback (most recent call last):"

_FRAME = re.compile(r'File "(.*)", line (\d+), in (.*)')
_CODE = re.compile(r'File ".*", line \d+, in (.*(?:\n    .*)*)')
_JOINT = re.compile(
    r"\n+(The above exception was the direct cause|During handling of the above exception).*:\n+"
)
_WRAPPED = re.compile(rf"(Original |terminated with the following error:\n)(?={re.escape(HEADER)})")
"""A DataLoader and `torch.multiprocessing.spawn` put the traceback of their child process into the
message.
"""


class Link(NamedTuple):
    """One exception of a chain. `is_cause` is True if the next outer one was raised `from` it.

    `code` has the function's name and the source lines of its innermost frame.
    """

    text: str
    stack: Stack = ()
    is_cause: bool = False
    code: str = ""


def parse_traceback(text: str) -> Stack:
    """Return the stack of the last exception in a printed traceback.

    If its message holds the traceback of a DataLoader's worker, those frames are the innermost.
    """
    frames = _FRAME.findall(text.rpartition(f"\n{HEADER}")[2])
    return tuple(Frame(file, int(line), function) for file, line, function in reversed(frames))


def parse_chain(message: str, stack: Stack = (), trace: str = "") -> list[Link]:
    """Return an exception and those before it in its printed `trace`, outermost first.

    A child process's error replaces its wrapper.
    """
    if wrapped := _WRAPPED.search(message):
        links = parse_links(message[wrapped.end() :])
        if links[0].text:
            first, *inner = parse_chain(links[0].text, links[0].stack)
            return [first._replace(code=first.code or links[0].code), *inner, *links[1:]]
    printed, *earlier = parse_links(trace)
    return [Link(message, stack, code=printed.code), *earlier]


def parse_links(trace: str) -> list[Link]:
    """Return the exceptions of a printed traceback, outermost first."""
    parts = _JOINT.split(trace)
    links = []
    for part, joint in itertools.zip_longest(parts[::2], parts[1::2], fillvalue=""):
        lines = itertools.dropwhile(
            lambda line: line.startswith((" ", HEADER)) or not line, part.split("\n")
        )
        text = "\n".join(lines).strip()
        code = "".join(_CODE.findall(part)[-1:])
        links.append(Link(text, parse_traceback(part), joint.startswith("The above"), code))
    return links[::-1]
