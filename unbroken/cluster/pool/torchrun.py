"""What torchrun gives its workers: their variables, arguments, log files and timers."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import tempfile
import uuid
import weakref
from collections.abc import Callable, Mapping, Sequence
from string import Template
from typing import Any, TextIO

from msgspec import Struct

from unbroken.cluster.without_torchrun import ERROR_FILE, ErrorFiles, LogFiles
from unbroken.compat.torchrun import LaunchConfig, newer_option, tail_log
from unbroken.core.host.mounts import mounts
from unbroken.core.log import logger
from unbroken.core.ports import environment
from unbroken.worker.link import ATTEMPT_VARIABLE

MEMORY_FOLDER = "/dev/shm"
MIN_LOG_BYTES = 1 << 20
"""With less free space, a worker may be unable to leave its error, and a full disk would look like
a bug.
"""


class Assignment(Struct, frozen=True, kw_only=True):
    """The ranks and addresses that one node's workers get in one round of the job.

    Attributes:
        ranks: The global ranks of its workers.
        role_rank, role_size: The first of those ranks and the number of all, counting only the
            nodes with its `--role`.
        store: The host and port at which all workers meet.
        env: Further variables for its workers.
        standby_group: The number of the group of hot standbys that become its workers, or 0.
    """

    index: int
    num_nodes: int
    ranks: range
    world_size: int
    role_rank: int
    role_size: int
    round: int = 0
    store: tuple[str, int] = ("", 0)
    env: dict[str, str] = {}
    standby_group: int = 0

    def round_variables(self) -> dict[str, str]:
        """Return the variables that change with each round."""
        return {
            ATTEMPT_VARIABLE: str(self.round),
            "MASTER_ADDR": self.store[0],
            "MASTER_PORT": str(self.store[1]),
        } | self.env


def variables(
    config: LaunchConfig, assignment: Assignment, local: int, inherited: Mapping[str, str]
) -> dict[str, str]:
    """Return the variables that a worker gets besides the `inherited` ones."""
    values = {
        "RANK": assignment.ranks[local],
        "LOCAL_RANK": local,
        "GROUP_RANK": assignment.index,
        "ROLE_RANK": assignment.role_rank + local,
        "ROLE_NAME": config.role,
        "WORLD_SIZE": assignment.world_size,
        "LOCAL_WORLD_SIZE": len(assignment.ranks),
        "GROUP_WORLD_SIZE": assignment.num_nodes,
        "ROLE_WORLD_SIZE": assignment.role_size,
        "TORCHELASTIC_MAX_RESTARTS": config.max_restarts,
        "TORCHELASTIC_RUN_ID": config.run_id,
        "TORCHELASTIC_USE_AGENT_STORE": True,
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": inherited.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", 1),
    }
    values |= {
        name: inherited[name]
        for name in ("OMP_NUM_THREADS", "CUDA_VISIBLE_DEVICES")
        if name in inherited
    }
    if newer_option(config, "virtual_local_rank"):
        values |= {
            "LOCAL_RANK": 0,
            "CUDA_VISIBLE_DEVICES": _own_device(local, inherited.get("CUDA_VISIBLE_DEVICES")),
        }
    return {name: str(value) for name, value in values.items()} | assignment.round_variables()


def arguments(argv: Sequence[str], local: int) -> tuple[str, ...]:
    """Return a worker's arguments, with its local rank in place of `${local_rank}` or
    `$local_rank`.
    """
    return tuple(Template(word).safe_substitute(local_rank=local) for word in argv)


def _own_device(local: int, visible: str | None) -> str:
    if visible is None:
        return str(local)
    names = visible.split(",")
    if local >= len(names):
        raise ValueError(
            f"--virtual-local-rank: local rank {local} has no device in "
            f"CUDA_VISIBLE_DEVICES={visible}"
        )
    return names[local].strip()


def _is_full(folder: str) -> bool:
    if not os.path.isdir(folder):  # such as /dev/null
        return False
    disk = shutil.disk_usage(folder)
    return disk.total > 0 and disk.free < MIN_LOG_BYTES


class Logs(contextlib.ExitStack):
    """The log folder of one start of the workers, and the threads that serve them until `close`.

    It adds variables, such as the path of the error file, to each worker's entry in `envs`.
    """

    def __init__(
        self,
        config: LaunchConfig,
        ranks: range,
        envs: dict[int, dict[str, str]],
        on_timer: Callable[..., None],
    ) -> None:
        super().__init__()
        assert config.logs_specs is not None, "torchrun's config always has them"
        self._config = config
        self._ranks = ranks
        self.files = self._create_files(config.logs_specs, envs)
        if environment("TORCHELASTIC_ENABLE_FILE_TIMER") == "1":
            from torch.distributed.elastic.timer.file_based_local_timer import FileTimerServer

            path = environment("TORCHELASTIC_TIMER_FILE") or os.path.join(
                tempfile.gettempdir(), f"watchdog_timer_{uuid.uuid4()}"
            )
            timers = FileTimerServer(path, config.run_id, max_interval=0.1, log_event=on_timer)
            timers.start()
            self.callback(timers.stop)
            for env in envs.values():
                env["TORCHELASTIC_TIMER_FILE"] = path

    def _create_files(self, specs: Any, envs: dict[int, dict[str, str]]) -> LogFiles:
        """Create the log folder.

        If its disk is full or gone, keep only the error files, in memory, or else no files.
        """
        try:
            mounts.require(mounts.point_of(specs.root_log_dir))
            files: LogFiles = specs.reify(envs)
            if not _is_full(specs.root_log_dir):
                return files
        except OSError:
            pass
        logger.warning(
            f"{specs.root_log_dir} is full or cannot be written, so these workers start without "
            "log files"
        )
        try:
            folder = tempfile.mkdtemp(prefix="unbroken-errors-", dir=MEMORY_FOLDER)
            # The errors are read after `close`.
            weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
            return ErrorFiles(folder).reify(envs)
        except OSError:
            for env in envs.values():
                env[ERROR_FILE] = ""
            return LogFiles(
                stdouts=dict.fromkeys(envs, ""),
                stderrs=dict.fromkeys(envs, ""),
                error_files=dict.fromkeys(envs, os.devnull),
            )

    def follow(self) -> None:
        """Copy the workers' output to where `--tee` and the filters ask for it."""
        config, files = self._config, self.files
        for name, sources, console in (
            ("stdout", files.tee_stdouts, sys.stdout),
            ("stderr", files.tee_stderrs, sys.stderr),
        ):
            self._copy(sources, console, [""])
            if words := newer_option(config, f"duplicate_{name}_filters"):
                filtered = newer_option(files, f"filtered_{name}") or os.devnull
                self._copy(
                    sources,
                    self.enter_context(open(filtered, "w", errors="replace", buffering=1)),  # noqa: SIM115
                    words,
                )

    def _copy(self, sources: dict[int, str], target: TextIO, words: list[str]) -> None:
        if not sources:
            return
        role, prefixes = self._config.role, {}
        if template := self._config.log_line_prefix_template:
            for local, rank in enumerate(self._ranks):
                prefixes[local] = Template(template).safe_substitute(
                    role_name=role, rank=rank, local_rank=local
                )
        tail = tail_log(
            role, sources, target, prefixes, lambda line: any(word in line for word in words)
        )
        self.callback(tail.start().stop)
