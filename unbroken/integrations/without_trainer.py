"""Warn when an attached job trains in a loop that no adapter follows, and so has no snapshots.

For example, a plain PyTorch loop runs in a thread, or with `--no-loops`. The import hooks call the
`patch_` functions, which notice its first backward pass or optimizer step. The user is told how to
protect the loop, and `worker/job_files/own_checkpoints.py` begins to guard the files that it saves.
"""

from __future__ import annotations

import functools
import sys
from types import ModuleType
from typing import Any

from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.launch.attachment import Attachment, attachment_in_force
from unbroken.core.log import logger
from unbroken.core.ports import environment
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.attach.placeholder import expect_training
from unbroken.worker.attach.trainings import has_trained, next_directory
from unbroken.worker.attach.unprotected import has_skipped, show_unprotected
from unbroken.worker.job_files.own_checkpoints import is_turned_off, stepped_unprotected
from unbroken.worker.link import Ask, tell

NOT_ATTACHED = """\
this loop has no trainer to attach to. It gets restarts, health checks and failure \
reports, but no snapshots: a restart begins at the script's first line, and is stopped if it \
does not load the checkpoints that the script has saved."""

COMMANDS = """\
The first of these commands tests in a few steps whether it resumes exactly, and the \
second protects it:
    unbroken check {arguments}
    unbroken run {arguments}"""

NO_COMMAND = """\
unbroken cannot protect it, because it needs a `for` or `while` statement in the main thread \
that reaches backward() and the step() of a torch optimizer by name. That optimizer must exist \
when the loop over the batches begins. If that loop is in a generator, read the generator with a \
`for` statement. Otherwise make the script resume from its own checkpoints, or use \
unbroken.follow. See docs/attach.md"""

MANAGED = """\
unbroken cannot protect a loop that Ray drives. Make the job save often and resume from its own \
checkpoints, or use unbroken.follow. See docs/attach.md#ray"""

TURNED_OFF = "--no-loops has turned its protection off."

KERAS = """\
unbroken cannot attach to Keras. The job gets restarts, health checks and failure \
reports, but no snapshots: a restart begins at the script's first line. Add \
keras.callbacks.BackupAndRestore, so that it resumes by itself."""

MAX_PROBES = 100
"""A job that may still begin a protected training can make so many backward passes first, for
example to find its batch size.
"""

_PROTECTORS = (
    "transformers.trainer",
    "lightning.pytorch.trainer.trainer",
    "pytorch_lightning.trainer.trainer",
    "torchtitan.trainer",
)

_is_settled = False
_noticing = OptionalPart("the check for a loop without a trainer")


def patch_autograd(module: ModuleType) -> None:
    """Look at the first backward pass, because the optimizer may be none of torch's.

    The patch then removes itself.
    """
    backward = module.backward
    num_probes = 0

    def notice() -> None:
        nonlocal num_probes
        num_probes += 1
        if num_probes < MAX_PROBES and _may_open_run():
            return
        patch.undo()
        _warn_if_unprotected()

    @functools.wraps(backward)
    def first_backward(*args: Any, **kwargs: Any) -> Any:
        if not sys.modules["torch"].compiler.is_compiling():
            _noticing.call(notice)
        return backward(*args, **kwargs)

    patch = Patch(declared.FIRST_STEP, module, backward=first_backward)


def patch_optimizer(module: ModuleType) -> None:
    """Look at the first optimizer step, through the empty method that torch calls after each.

    A global step hook could not be removed.
    """
    probed: set[int] = set()

    def notice(optimizer: Any) -> None:
        # A set-up may make one step, as torch's `get_state_dict` does to create the state.
        if id(optimizer) not in probed and len(probed) < MAX_PROBES and _may_open_run():
            probed.add(id(optimizer))
            return
        patch.undo()
        _warn_if_unprotected()

    def after_first_step(optimizer: Any) -> None:
        _noticing.call(lambda: notice(optimizer))

    if hasattr(module.Optimizer, "_optimizer_step_code"):
        patch = Patch(declared.FIRST_STEP, module.Optimizer, _optimizer_step_code=after_first_step)


def patch_keras(module: ModuleType) -> None:
    """Look at the first step of a Keras optimizer, which is none of torch's."""
    apply = module.BaseOptimizer.apply

    @functools.wraps(apply)
    def apply_first(*args: Any, **kwargs: Any) -> Any:
        patch.undo()
        _noticing.call(lambda: _warn_if_unprotected(KERAS))
        return apply(*args, **kwargs)

    patch = Patch(declared.FIRST_STEP, module.BaseOptimizer, apply=apply_first)


def _may_open_run() -> bool:
    """Return True if a trainer, a `--loops` hook or the script itself may still open a run."""
    if _is_settled or has_skipped() or is_turned_off() or has_trained():
        return False
    sites = sys.modules.get("unbroken.integrations.loops.sites")
    has_loop = sites is not None and sites.has_training_site()
    uses_api = "unbroken" in vars(sys.modules["__main__"])
    return has_loop or uses_api or any(name in sys.modules for name in _PROTECTORS)


def _warn_if_unprotected(warning: str = "") -> None:
    global _is_settled
    if _is_settled or has_skipped():
        return
    _is_settled = True
    expect_training(has_stepped=True)
    if is_turned_off():
        stepped_unprotected()
        return

    attachment = attachment_in_force()
    if attachment is None or has_trained():
        return
    launch = tell(Ask())
    if launch is not None and launch.runs:  # opened by `follow`, `Run` or `dcp_memory`
        return
    stepped_unprotected()
    if environment("RANK", "0") == "0" and environment("LOCAL_RANK", "0") == "0":
        logger.warning(warning or f"{NOT_ATTACHED} {_remedy(attachment)}")
        show_unprotected(next_directory(attachment), "its loop has no trainer to attach to")


def _remedy(attachment: Attachment) -> str:
    # This module is loaded in the middle of torch's import.
    from unbroken.integrations.loops.project import missing_flags

    if attachment.is_managed:
        return MANAGED
    if not attachment.loops:
        return TURNED_OFF
    flags = missing_flags(sys._getframe())
    arguments = " ".join([*flags, attachment.arguments])
    return COMMANDS.format(arguments=arguments) if flags else NO_COMMAND
