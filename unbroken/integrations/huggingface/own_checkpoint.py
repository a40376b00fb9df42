"""Have a Hugging Face Trainer save a checkpoint that it has not planned, for `unbroken leave`."""

from __future__ import annotations

import os
from typing import Any

from unbroken.core.launch.leaving import OwnCheckpoint
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch

OTHER_SPLIT = (
    "The batch size or the number of ranks has changed during this run. The Trainer derives its "
    "data position from the step, so it may repeat or omit samples."
)


def save_own_checkpoint(trainer: Any, *, has_other_split: bool) -> OwnCheckpoint:
    """Write `checkpoint-STEP` in the output folder. Call on all ranks."""
    args = trainer.args
    # It must hold the optimizer, and must not push any of the job's checkpoints out.
    with Patch(
        declared.LEAVING_SAVE, args, save_only_model=False, save_total_limit=None, push_to_hub=False
    ):
        trainer._save_checkpoint(trainer.model_wrapped, trial=None)
    # Stacks add files of their own here, such as a value head.
    trainer.callback_handler.on_save(args, trainer.state, trainer.control)

    step = trainer.state.global_step
    folder = os.path.abspath(trainer._get_output_dir(trial=None))
    return OwnCheckpoint(
        path=os.path.join(folder, f"checkpoint-{step}"),
        step=step,
        argument="resume_from_checkpoint",
        notes=[OTHER_SPLIT] if has_other_split else [],
    )
