"""Form a job from ranks that a platform has started, each with its own `unbroken run --attach`.

When the script reaches `init_process_group`, a patch tells this process's supervisor its rank, and
waits until the supervisors of all ranks have met. `cluster/pool/given_ranks.py` has their side.
"""

from __future__ import annotations

import functools
import os
import sys
from types import ModuleType
from typing import Any

from unbroken.core.log import logger
from unbroken.core.ports import SystemClock, environment
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.attach.import_hooks import PLUGINS
from unbroken.worker.link import Ranked, tell
from unbroken.worker.recording import join_job

POLL_S = 0.05

USES_MPI = (
    "the script has initialized MPI, which a restarted process cannot do again. After a "
    "failure, run mpirun again to resume. For restarts in place, start the script with torchrun"
)


def export_hook() -> None:
    """Have the processes that this one starts apply `patch_rendezvous`."""
    entry = f"torch.distributed.rendezvous={__name__}:patch_rendezvous"
    os.environ[PLUGINS] = ",".join(filter(None, (environment(PLUGINS), entry)))


def patch_rendezvous(module: ModuleType) -> None:
    """Wrap the function in which `env://` and `tcp://` both end."""
    create = module._create_c10d_store

    @functools.wraps(create)
    def create_in_job(
        hostname: str, port: int, rank: int, world_size: int, *args: Any, **kwargs: Any
    ) -> Any:
        if not environment("TORCHELASTIC_RUN_ID"):
            wait_for_job(Ranked(rank, world_size, hostname, port))
        return create(hostname, port, rank, world_size, *args, **kwargs)

    Patch(declared.GIVEN_RANKS, module, _create_c10d_store=create_in_job)


def wait_for_job(ranked: Ranked) -> None:
    """Wait until the supervisors of all ranks have met, and take the variables of their round.

    The supervisor ends this process if they do not meet in time.
    """
    while (launch := tell(ranked)) is not None and launch.is_forming:
        SystemClock().sleep(POLL_S)
    if launch is None or not launch.variables:
        return
    os.environ.update(launch.variables)
    join_job(launch, ranked.rank)
    if ranked.rank == 0 and "mpi4py.MPI" in sys.modules:
        logger.warning(USES_MPI)
