"""Recognise a failure that a lost mount has caused, so that the job waits as for an outage.

If the mount of a dataset disappears, the script may raise FileNotFoundError or any other error,
which would otherwise count as its own bug.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable

from msgspec.structs import replace

from unbroken.core.host.mounts import mounts, not_mounted
from unbroken.core.restarts.failures import Failure
from unbroken.worker.link import Conditions

_PATH = re.compile(r"""[^\s'"`:,()\[\]\0]*/[^\s'"`:,()\[\]\0]*""")
_OF_THE_PROGRAM = ("script", "data", "refused", "storage", "unknown")


class LostPaths:
    """Tracks the lost mounts. Call `prepare` before workers start, and `explain` after they fail.

    While no mount is lost, it touches no file system, because one may hang.
    """

    def __init__(self) -> None:
        self._directory = os.getcwd()
        self._needed: set[str] = set()

    def prepare(self, launch: Conditions, run: str | None) -> None:
        """Tell the next workers which mounts are lost.

        They fail before the script can write below a mount point that it needs.
        """
        lost = self._lost([run or ""])
        launch.lost_mounts = tuple(sorted(lost))
        launch.needed_mount = min(lost & self._needed, default="")
        try:
            os.getcwd()
        except OSError:  # the working directory is still in the detached file system
            launch.directory = self._directory
            if not launch.needed_mount:
                with contextlib.suppress(OSError):
                    os.chdir(self._directory)

    def explain(
        self, failure: Failure, run: str | None, *, is_repeated_setup: bool, lacks_file: bool
    ) -> Failure:
        """Return the failure as an outage of storage, if it is one.

        Args:
            run: The run's folder.
            is_repeated_setup: The failure has come before the run was opened, in code that an
                earlier attempt has passed.
            lacks_file: Its error is a FileNotFoundError.
        """
        if failure.kind not in _OF_THE_PROGRAM or dict(failure.codes).get(failure.rank, 0) <= 0:
            return failure
        lost = self._lost([run or "", *_PATH.findall(failure.message or failure.error)])
        point = min(lost & self._needed, default="")
        if is_repeated_setup:  # a glob finds nothing, and fails without a path
            point = point or min(lost, default="")
        if not point and not (is_repeated_setup and lacks_file):
            return failure
        summary = not_mounted(point) if point else failure.summary
        # A refusal's exit code would end the job, so report 1, which allows a restart.
        codes = tuple((rank, min(code, 1)) for rank, code in failure.codes)
        return replace(failure, kind="storage", codes=codes, summary=summary, is_mistake=False)

    def _lost(self, used: Iterable[str]) -> set[str]:
        lost = set(filter(mounts.is_lost, mounts.refresh()))
        if lost:
            self._needed.update(
                mounts.point_of(os.path.join(self._directory, path)) for path in (".", *used)
            )
        return lost
