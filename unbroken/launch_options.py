"""Settings of the launcher, besides torchrun's own flags: explicit flag > UNBROKEN_* environment >
[launch] of unbroken.toml > default.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from unbroken.core.host.hosts import MAX_NODE_TIMEOUT_S, MIN_NODE_TIMEOUT_S, NODE_TIMEOUT_S
from unbroken.core.limits import GRACE_S
from unbroken.core.options.intervals import to_seconds_or_number
from unbroken.core.options.policy_options import SETTINGS as POLICY_SETTINGS
from unbroken.core.options.settings import (
    Setting,
    Table,
    choice,
    in_force,
    number,
    whole,
)
from unbroken.core.restarts.restart_policy import OUTAGE_S
from unbroken.health.options import SETTINGS as HEALTH_SETTINGS
from unbroken.planner.quantities import Money, to_money

MAX_HOT_STANDBYS = 64


PRELOAD = "torch,unbroken.training.session.session"
"""What the fork server imports before the first worker starts.

`torch._dynamo` is as slow, but reads variables that a script may set after `import torch`. It is
therefore among the imports that the server learns and checks.
"""


def _node_timeout(value: Any) -> float:
    if not MIN_NODE_TIMEOUT_S <= (seconds := to_seconds_or_number(value)) <= MAX_NODE_TIMEOUT_S:
        raise ValueError(f"give {MIN_NODE_TIMEOUT_S:g} to {MAX_NODE_TIMEOUT_S:g} seconds")
    return seconds


def _standby(value: Any) -> str | int:
    if isinstance(value, str) and not value.isdecimal():
        with suppress(ValueError):
            return choice("plain", "context", "hot")(value)
        raise ValueError('give "plain", "context", "hot" or a number of hot standbys')
    return whole(
        int(value) if isinstance(value, str) else value, at_least=0, at_most=MAX_HOT_STANDBYS
    )


def _address(value: Any) -> tuple[str, int]:
    host, _, port = str(value).rpartition(":")
    if not (port.isdecimal() and len(port) <= 5 and int(port) <= 65535):
        raise ValueError("give a port or HOST:PORT, such as 8470")
    return host.strip("[]") or "127.0.0.1", int(port)


def _money(value: Any) -> Money:
    money = to_money(str(value))
    if not money.amount:
        raise ValueError("give an amount above 0, such as 2.50 or '250k EUR'")
    return money


def _modules(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError(
            'give names of modules in one text, separated by commas, such as "torch,mypackage.data"'
        )
    return value


LAUNCH = Table(
    "launch",
    (
        Setting(
            name="preload",
            default=PRELOAD,
            help=(
                "Modules that the fork server imports; empty turns it off. If unset, it also adds "
                "the libraries that the script imports."
            ),
            check=_modules,
        ),
        Setting(
            name="max_restarts",
            default=None,
            help=(
                "Restarts without a new checkpoint before the launcher gives up. Default: 100, "
                "and 3 equal errors before any step."
            ),
            check=lambda value: whole(value, at_least=0),
            from_text=number,
        ),
        Setting(
            name="outage_timeout_s",
            default=OUTAGE_S,
            help=(
                "How long the job is tried again during an outage of storage, the network or a "
                "service. 0 treats one as any other error."
            ),
            check=to_seconds_or_number,
        ),
        Setting(
            name="survivors",
            default="restart",
            help=(
                "After a failure, restart all workers, or only the lost ones while the others "
                "stay. standby=N makes 'stay' the default."
            ),
            check=choice("restart", "stay"),
        ),
        Setting(
            name="standby",
            default="plain",
            help=(
                'What waits for a restart: "plain" processes, ones with a device "context", "hot" '
                "standbys, or N of those per node."
            ),
            check=_standby,
        ),
        Setting(
            name="node_timeout_s",
            default=NODE_TIMEOUT_S,
            help=(
                "A node that is silent for this long is lost. If unset, the job waits longer "
                "when a restart would not help."
            ),
            check=_node_timeout,
        ),
        Setting(
            name="grace_s",
            default=GRACE_S,
            help=(
                "What workers get to finish their step and commit after a signal, before they are "
                "killed."
            ),
            check=to_seconds_or_number,
        ),
        Setting(
            name="on_signal",
            default=None,
            help=(
                'After a stop signal to one worker or launcher, "stop" the job, or let that part '
                '"leave" and be replaced. By default a worker is replaced. Given "stop", a stopped '
                "job exits with 0."
            ),
            check=choice("stop", "leave"),
        ),
        Setting(
            name="launch_record",
            default="on",
            help="Whether a restart gets the first start's code, settings, random draws and files.",
            check=choice("on", "off"),
        ),
        Setting(
            name="dashboard",
            default=None,
            help="Serve the dashboard and its /metrics on the node of rank 0.",
            check=_address,
        ),
        Setting(
            name="price",
            default=None,
            help="The price of a GPU-hour for the budget, such as 2.50 or '2,30 EUR'.",
            check=_money,
        ),
        Setting(
            name="budget",
            default=None,
            help="Alert if all launches of the job will cost more, spares included, such as 250k.",
            check=_money,
        ),
        Setting(
            name="on_budget",
            default="alert",
            help='When the budget is spent, only "alert", or also commit and "stop".',
            check=choice("alert", "stop"),
        ),
        *POLICY_SETTINGS,
        *HEALTH_SETTINGS,
    ),
)
"""Every setting of the launcher."""


def preload_in_force() -> tuple[str, ...]:
    """Return the modules that the fork server imports when no flag is given.

    Raises ValueError for a bad setting.
    """
    return modules(in_force(LAUNCH)["preload"].value)


def modules(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of module names."""
    return tuple(name for name in (word.strip() for word in text.split(",")) if name)
