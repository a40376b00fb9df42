"""The health monitor's settings, and what the launcher tells it about the job.

The monitor is a separate process (`cluster/health`), which reads both from `Update` messages.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from msgspec import Struct

from unbroken.core.options.intervals import to_seconds_or_number
from unbroken.core.options.settings import (
    Found,
    Setting,
    boolean,
    choice,
    number,
    option,
    settings_of,
    whole,
)
from unbroken.core.restarts.failures import Failure
from unbroken.health.alerts.delivery import Destination
from unbroken.health.alerts.services import SERVICES, is_url, resolve
from unbroken.health.files import NODES
from unbroken.store.tiers.choose import is_object


def _interval(value: Any) -> float:
    seconds = to_seconds_or_number(value)
    if not 0.1 <= seconds <= 600:
        raise ValueError("give a time from 0.1 to 600 seconds")
    return seconds


def _path(value: Any) -> str:
    if not isinstance(value, str) or not value or "://" in value:
        raise ValueError("give a path on a file system")
    return os.path.abspath(os.path.expanduser(value))


def _directory(value: Any) -> str:
    path = Path(_path(value))
    if not os.path.isdir(next(filter(os.path.exists, (path, *path.parents)))):
        raise ValueError("give a directory, not a file")
    return str(path)


def _model(value: Any) -> str:
    if not os.path.isfile(path := _path(value)):
        raise ValueError("no such file; create it with `unbroken health train`")
    return path


def _node(value: Any) -> str:
    if not re.fullmatch(r"\w[\w.-]{0,252}", str(value), re.ASCII):
        raise ValueError("give a host name")
    return str(value)


def _command(value: Any) -> str:
    if (
        not isinstance(value, str)
        or not (words := shlex.split(value))
        or shutil.which(words[0]) is None
    ):
        raise ValueError("give a command line whose program is on PATH or has a full path")
    return value


def _exporter(value: Any) -> str:
    from unbroken.health.collectors.tools import exporter_url

    try:
        return exporter_url(str(value)).geturl()
    except ValueError:
        raise ValueError(
            "give an HTTP address without credentials, such as http://localhost:9400/metrics"
        ) from None


def _is_plain_url(text: str) -> bool:
    """Return True for an HTTP address that has a host and no credentials."""
    url = urlsplit(text)
    return is_url(text) and bool(url.hostname) and url.port != 0 and url.username is None


def _metadata_url(value: Any) -> str:
    if not _is_plain_url(str(value)) or not urlsplit(str(value)).path.strip("/"):
        raise ValueError("give the full HTTP address of the notice in the cloud's metadata service")
    return str(value)


def _target(value: Any) -> str:
    if not re.match(r"[\w+]+://", str(value)):
        return _command(value)
    _, address = resolve(value)
    if re.match(r"\w*\+", address):
        raise ValueError(f"give one of these before the +, or nothing: {', '.join(SERVICES)}")
    if not _is_plain_url(address):
        raise ValueError("give an http or https URL without a user name, or a command such as curl")
    return str(value)


def _secret(value: Any) -> str:
    if not isinstance(value, str) or not value.strip():
        raise ValueError("give the secret that the bot's security settings show, as a string")
    return value.strip()


@dataclass(frozen=True)
class HealthOptions:
    """The monitor's settings. Their names in `[launch]` begin with `health_`."""

    interval_s: float = option(30.0, _interval, "Time between samples.")
    dir: str | None = option(
        None, _directory, "Where verdicts and telemetry are kept. Default: in the run folder."
    )
    record_mib: int = option(
        32,
        lambda value: whole(value, at_least=0, at_most=1 << 13),
        "Telemetry kept per node. 0 records none.",
        from_text=number,
    )
    node: str | None = option(None, _node, "This node's name in all reports.")
    check: str | None = option(
        None,
        _command,
        "Your own check, run with each sample.",
        shown=lambda value: re.sub(r"(?s)\s.*", " <hidden>", str(value).strip()),
        is_secret=True,
    )
    dcgm: str | None = option(None, _exporter, "A DCGM exporter to scrape.")
    model: str | None = option(None, _model, "A model from `unbroken health train`.")
    notify: str | None = option(
        None,
        _target,
        "A chat service's webhook, or a URL or command that receives each alert as JSON.",
        shown=lambda value: "<hidden>",
        is_secret=True,
    )
    notify_secret: str | None = option(
        None,
        _secret,
        "Signs the alerts for Feishu or DingTalk.",
        shown=lambda value: "<hidden>",
        is_secret=True,
    )
    notify_events: str | None = option(
        None,
        choice("problems", "all"),
        "`all` adds recoveries, a stop and the end. Default: `all` only for a chat service.",
    )
    migrate: bool | None = option(
        None,
        boolean,
        "Move off a node that is at risk. Default: only off a failing one, if a spare waits.",
    )
    cordon: str | None = option(
        None, choice("slurm", "kubernetes"), "Keep new jobs off a node that is at risk."
    )
    preemption_url: str | None = option(
        None,
        _metadata_url,
        "Where the cloud announces this node's preemption. A notice drains the node.",
    )
    prepare_s: int = option(
        120,
        lambda value: whole(value, at_least=0, at_most=86400),
        "How long a planned change of nodes waits for its standbys. 0 starts none.",
        from_text=number,
    )

    @property
    def destination(self) -> Destination | None:
        """Where alerts go."""
        return Destination(self.notify, self.notify_secret) if self.notify else None

    @property
    def wants_events(self) -> bool:
        """True if recoveries, a stop and the end are told too.

        A command or another URL may act on each alert, so it gets these only on request.
        """
        if self.notify_events is not None:
            return self.notify_events == "all"
        return self.destination is not None and self.destination.service is not None


SETTINGS = (
    Setting(
        name="health",
        default=True,
        help="Monitor the hardware, the network and the ranks.",
        check=boolean,
    ),
    *settings_of(HealthOptions, prefix="health_"),
)


class Placement(Struct, frozen=True, kw_only=True):
    """This node's position in the job.

    Attributes:
        job: A name that all nodes of the job share.
        node: This node's name.
        launcher: The launcher's id.
        index: -1 while the node has no ranks.
        min_nodes: None if the job has a fixed size and takes no spare.
        first_ranks: The first rank of each node, by index. Nodes may differ in size.
        master: The address of node 0.
        scratch, link: The launcher's temporary directory and its socket.
        folder: The run's location, which spares know too.
        run: The run folder, the lineage and the agent's first rank, once the workers have opened a
            run.
    """

    job: str
    node: str
    launcher: str = ""
    index: int
    num_nodes: int
    min_nodes: int | None = None
    ranks: tuple[int, ...]
    first_ranks: tuple[int, ...] = ()
    master: str
    scratch: str
    link: str = ""
    folder: str = ""
    run: tuple[str, str, int] | None = None

    @property
    def is_spare(self) -> bool:
        """True if the node has no ranks: it waits, or is drained."""
        return self.index < 0

    def shared_directory(self, options: HealthOptions) -> Path | None:
        """Return the directory with the drain requests and the roster, if the nodes share one."""
        return self._run_folder() or (Path(options.dir) if options.dir else None)

    def verdicts_directory(self, options: HealthOptions) -> Path:
        """Return the directory with the nodes' verdicts and telemetry."""
        return Path(options.dir or Path(self._run_folder() or self.scratch, NODES))

    def _run_folder(self) -> Path | None:
        exists = (
            self.folder and not is_object(self.folder) and os.path.exists(f"{self.folder}/run.json")
        )
        return Path(self.folder) if exists else None


class Update(Struct, frozen=True):
    """One line on the monitor's standard input. `failures` are those since the previous line."""

    options: HealthOptions
    placement: Placement
    failures: tuple[Failure, ...] = ()


def health_options(settings: Mapping[str, Found]) -> HealthOptions | None:
    """Pick the monitor's options from the launcher's settings.

    Returns None if monitoring is off.
    """
    values = {one.name: settings[f"health_{one.name}"].value for one in fields(HealthOptions)}
    return HealthOptions(**values) if settings["health"].value else None
