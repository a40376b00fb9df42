"""Stand-ins for torchrun's parser and configuration, for a command line without its flags.

Importing torch takes seconds, and the command of `--attach` would wait for that. Its launcher is
one node with one worker, so it needs nothing of TorchElastic but these defaults. A test compares
them with torchrun's own.
"""

from __future__ import annotations

import os
import tempfile
from argparse import REMAINDER, ArgumentParser, Namespace
from dataclasses import dataclass, field
from typing import Any

from unbroken.worker.link import ATTEMPT_VARIABLE

ERROR_FILE = "TORCHELASTIC_ERROR_FILE"
"""Each worker gets this variable. A launcher that runs under `--attach` has it too."""

DEFAULTS = {
    "nnodes": "1:1",
    "nproc_per_node": "1",
    "standalone": False,
    "rdzv_backend": "static",
    "rdzv_endpoint": "",
    "rdzv_conf": "",
    "master_port": None,
    "module": False,
    "no_python": False,
    "run_path": False,
    "log_dir": None,
}
"""The defaults of the torchrun flags that the launcher reads."""


def bare_parser() -> ArgumentParser:
    """Return a parser that takes a program and `--max-restarts`, and rejects the other flags."""
    made = ArgumentParser(add_help=False, allow_abbrev=False)
    made.add_argument("--max-restarts", "--max_restarts", type=int)
    made.add_argument("training_script")
    made.add_argument("training_script_args", nargs=REMAINDER)
    made.set_defaults(**DEFAULTS)
    return made


@dataclass
class LogFiles:
    """The fields of TorchElastic's `LogsDest`. An empty path means the launcher's own stream."""

    stdouts: dict[int, str]
    stderrs: dict[int, str]
    error_files: dict[int, str]
    tee_stdouts: dict[int, str] = field(default_factory=dict)
    tee_stderrs: dict[int, str] = field(default_factory=dict)


class ErrorFiles:
    """A `LogsSpecs` that gives each worker an error file, and redirects no output."""

    def __init__(self, root_log_dir: str) -> None:
        self.root_log_dir = root_log_dir

    def reify(self, envs: dict[int, dict[str, str]]) -> LogFiles:
        """Create the folders of one start, and add each worker's file to its variables."""
        os.makedirs(self.root_log_dir, exist_ok=True)
        attempt = envs[0].get(ATTEMPT_VARIABLE, "0")
        folder = tempfile.mkdtemp(prefix=f"attempt_{attempt}_", dir=self.root_log_dir)
        for local, env in envs.items():
            os.mkdir(os.path.join(folder, str(local)))
            env[ERROR_FILE] = os.path.join(folder, str(local), "error.json")
        error_files = {local: env[ERROR_FILE] for local, env in envs.items()}
        return LogFiles(dict.fromkeys(envs, ""), dict.fromkeys(envs, ""), error_files)


@dataclass(kw_only=True)
class CommandConfig:
    """The fields of TorchElastic's `LaunchConfig` that the launcher reads."""

    run_id: str
    max_restarts: int
    rdzv_backend: str
    rdzv_endpoint: str
    logs_specs: ErrorFiles
    rdzv_configs: dict[str, Any] = field(default_factory=dict)
    min_nodes: int = 1
    max_nodes: int = 1
    nproc_per_node: int = 1
    role: str = "default"
    local_addr: str | None = None
    log_line_prefix_template: str | None = None

    @classmethod
    def of(cls, args: Namespace) -> CommandConfig:
        """Raises ValueError for a negative --max-restarts."""
        if args.max_restarts < 0:
            raise ValueError("max_restarts must be >= 0")
        return cls(
            run_id=args.rdzv_id,
            max_restarts=args.max_restarts,
            rdzv_backend=args.rdzv_backend,
            rdzv_endpoint=args.rdzv_endpoint,
            logs_specs=ErrorFiles(args.log_dir),
        )
