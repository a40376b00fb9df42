"""Tell a loop without a trainer what it lacks."""

from __future__ import annotations

import functools
from types import ModuleType
from typing import Any

from unbroken.core.attachment import attachment_in_force
from unbroken.core.log import logger
from unbroken.core.optional_part import OptionalPart
from unbroken.core.ports import environment
from unbroken.worker.attach.own_checkpoints import stepped_unprotected
from unbroken.worker.attach.trainings import has_trained
from unbroken.worker.link import Ask, tell

NOT_ATTACHED = """\
WARNING: this loop has no trainer to attach to. It gets restarts, health checks and failure reports, but no snapshots: a restart begins \
at the script's first line, and is stopped if it does not load the checkpoints that the script has saved. The first of these commands \
tests in a few steps whether --loops resumes it exactly, and the second protects it:
    unbroken check --loops {arguments}
    unbroken run --loops {arguments}"""

NOT_FOUND = """\
WARNING: --loops has found no training loop around this optimizer step, so the job has no snapshots. The loop must be in the script or \
one of its own modules, not in a generator, and must reach backward() and the step() of a module's optimizer by name. Otherwise use \
unbroken.follow. See docs/loops.md"""

KERAS = """\
WARNING: unbroken cannot attach to Keras. The job gets restarts, health checks and failure reports, but no snapshots: a restart begins at \
the script's first line. Add keras.callbacks.BackupAndRestore, so that it resumes by itself."""

_has_skipped = False
_noticing = OptionalPart("the check for a loop without a trainer")


def patch_optimizer(module: ModuleType) -> None:
    """Look at the first optimizer step, through the empty method that torch calls after each. A global step hook could not be removed."""
    after_step = getattr(module.Optimizer, "_optimizer_step_code", None)

    def after_first_step(optimizer: Any) -> None:
        module.Optimizer._optimizer_step_code = after_step
        _noticing.call(_warn_if_unprotected)

    if after_step is not None:
        module.Optimizer._optimizer_step_code = after_first_step


def patch_keras(module: ModuleType) -> None:
    """Look at the first step of a Keras optimizer, which is none of torch's."""
    apply = module.BaseOptimizer.apply

    @functools.wraps(apply)
    def apply_first(*args: Any, **kwargs: Any) -> Any:
        module.BaseOptimizer.apply = apply
        _noticing.call(lambda: _warn_if_unprotected(KERAS))
        return apply(*args, **kwargs)

    module.BaseOptimizer.apply = apply_first


def _warn_if_unprotected(warning: str = "") -> None:
    attachment = attachment_in_force()
    if attachment is None or has_trained() or _has_skipped:
        return
    is_first = environment("RANK", "0") == "0" and environment("LOCAL_RANK", "0") == "0"
    launch = tell(Ask())
    if launch is not None and launch.runs:  # opened by `follow`, `Run` or `dcp_memory`
        return
    if is_first:
        logger.warning(warning or (NOT_FOUND if attachment.loops else NOT_ATTACHED.format(arguments=attachment.arguments)))
    stepped_unprotected()


def skip_training(what: str, rank: int) -> None:
    """Warn that a trainer's call is not attached. Its steps are then not taken for those of a loop without a trainer."""
    global _has_skipped
    _has_skipped = True
    if rank == 0:
        logger.warning(f"WARNING: not attached to {what}. A restart repeats it.")
