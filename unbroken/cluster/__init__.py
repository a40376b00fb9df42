"""Start a node's workers, detect their failure within milliseconds, and decide whether to restart
them.

Start at `Launcher.step` in `cluster/launcher/loop.py`. Every node runs this one loop. It publishes
a `NodeState`, and obeys the leader's `JobState`.

- `flags`: torchrun's command line, our flags and the settings.
- `launcher`: The loop, its contact with the leader, the set-up of a round, the time between rounds,
  stop signals and the description of a failure.
- `pool`: The node's worker processes and standbys, with torchrun's variables, log files and events,
  and the relay that keeps their last output. An attached command is a pool of one.
- `attached`: The state machine that decides what starts again in such a command, and the service
  that gives its trainings their folders.
- `leader`: `Membership` decides for the job, and a `Meeting` connects the loop to it: in process on
  one node, over a `TCPStore` on several.
- `health`: The monitor and drain requests.

Processes below a launcher talk to it through one socket, whose messages are in `worker/link.py`.
They report the runs that they open, device faults and whether they can survive the loss of a peer.
They learn of earlier runs, stops and replacements. Under torchrun there is no socket, and nothing
is sent. Stop signals remain signals. Workers, the launcher and the health monitor all reach the
agent through `agent/client.py`.
"""

from __future__ import annotations

import importlib.util
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from unbroken.core.errors import MissingExtra
from unbroken.core.interpreter.floors import require_torch
from unbroken.core.interpreter.garbage import without_collections

if TYPE_CHECKING:
    from unbroken.cluster.outcome import Outcome


def start(argv: Sequence[str], say: Callable[[str], None]) -> tuple[Outcome, bool]:
    """Run `unbroken run` with these arguments. Returns the outcome, and whether --json was given.

    Raises MissingExtra if torch is not installed.
    """
    with _importing():
        from unbroken.cluster.launch import launch
    return launch(argv, say)


def check(argv: Sequence[str]) -> None:
    """Validate a command line without starting anything.

    Raises ValueError, or MissingExtra if torch is not installed.
    """
    with _importing():
        from unbroken.cluster.flags.command import parse
    with tempfile.TemporaryDirectory() as scratch:  # torchrun's parser makes the folder for logs
        parse(argv, scratch)


def script_of(argv: Sequence[str]) -> str:
    """Return the script or module that a command line would run. Raises as `check` does."""
    with _importing():
        from unbroken.cluster.flags.command import parser
    return str(parser().parse_args(list(argv)).training_script)


@contextmanager
def _importing() -> Iterator[None]:
    """Wrap an import of the launcher: check that torch is installed, without importing torch."""
    require_torch()
    if importlib.util.find_spec("torch") is None:
        raise MissingExtra("torch", "torch")
    with without_collections():
        yield
