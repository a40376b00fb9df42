"""Run our launcher in place of torchrun's and DeepSpeed's, in the process that calls them.

In `unbroken run --attach DIR -- bash job.sh`, the script may call `torchrun train.py`. The import
hooks then apply these patches, and our launcher starts the workers with torchrun's flags. It is the
*inner* launcher, and the `unbroken run` around the script is its *supervisor*.
"""

from __future__ import annotations

import base64
import functools
import json
import os
import signal
import sys
import threading
from argparse import Namespace
from collections.abc import Sequence
from types import ModuleType

import msgspec
from msgspec import structs

from unbroken.core.errors import UnbrokenError
from unbroken.core.launch.attachment import (
    ATTACHMENT,
    LOCAL_RANK,
    Attachment,
    attachment_in_force,
    remove_bootstrap,
)
from unbroken.core.log import logger, start_own_line
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.attach.supervisor import join
from unbroken.worker.link import Ended, Joined, tell


def patch_torchrun(module: ModuleType) -> None:
    """Replace `run`, in which torchrun, `torch.distributed.launch` and `accelerate launch` end."""
    run = module.run

    @functools.wraps(run)
    def attached_run(args: Namespace) -> None:
        if (attachment := _attachment()) is None:
            run(args)
            return
        from unbroken.cluster.flags.attach import flags_of

        rank_argument = [] if module.get_use_env(args) else [f"--local-rank={LOCAL_RANK}"]
        flags = flags_of(module.get_args_parser(), args)
        flags.pop("run_path", None)  # --run-path only saves a process, so it is ignored
        _launch(
            attachment, flags, [args.training_script, *rank_argument, *args.training_script_args]
        )

    Patch(declared.INNER_LAUNCHERS, module, run=attached_run)


def patch_deepspeed(module: ModuleType) -> None:
    """Replace the program that the `deepspeed` command starts on each node."""
    main = module.main

    @functools.wraps(main)
    def attached_main() -> None:
        if (attachment := _attachment()) is None:
            main()
            return
        args = module.parse_args()
        nodes: list[list[int]] = list(
            json.loads(base64.urlsafe_b64decode(args.world_info)).values()
        )
        devices = nodes[args.node_rank]
        module.get_accelerator().set_visible_devices_envs(os.environ, devices)
        os.environ.update(
            LOCAL_SIZE=str(len(devices)), CROSS_RANK=str(args.node_rank), CROSS_SIZE=str(len(nodes))
        )
        if args.bind_cores_to_rank:
            logger.warning(
                "--bind_cores_to_rank is ignored. Pass --numa-binding to `unbroken run` instead."
            )
        rank_argument = [] if args.no_local_rank else [f"--local_rank={LOCAL_RANK}"]
        _launch(
            attachment,
            _deepspeed_flags(args, nodes),
            [args.training_script, *rank_argument, *args.training_script_args],
        )

    Patch(declared.INNER_LAUNCHERS, module, main=attached_main)


def patch_deepspeed_runner(module: ModuleType) -> None:
    """Make the `deepspeed` command pass our settings to the other nodes, as it does with
    PYTHONPATH.
    """
    from unbroken.core.options.settings import PREFIX

    Patch(declared.INNER_LAUNCHERS, module, EXPORT_ENVS=[*module.EXPORT_ENVS, PREFIX])


def _deepspeed_flags(args: Namespace, nodes: Sequence[Sequence[int]]) -> dict[str, str]:
    values = {"nproc_per_node": len(nodes[args.node_rank])}
    if len(nodes) > 1:
        values |= {
            "nnodes": len(nodes),
            "node_rank": args.node_rank,
            "master_addr": args.master_addr,
            "master_port": args.master_port,
        }
    elif "PET_NNODES" in os.environ:  # DeepSpeed ignores it
        values["nnodes"] = 1
    if args.enable_each_rank_log != "None":
        values |= {"log_dir": args.enable_each_rank_log, "redirects": 3}
    switches = {name: f"--{name}" for name in ("module", "no_python") if getattr(args, name)}
    return {name: f"--{name}={value}" for name, value in values.items()} | switches


def _attachment() -> Attachment | None:
    """Return the attachment if a launcher in this thread is to be replaced.

    A launcher that one of the job's ranks starts is left as it is.
    """
    attachment = attachment_in_force()
    if attachment is None or attachment.is_rank:
        return None
    if threading.current_thread() is not threading.main_thread():
        logger.warning(
            "a launcher outside the main thread cannot be replaced. A failure restarts "
            "the whole command."
        )
        return None
    return attachment


def _say(line: str) -> None:
    start_own_line(expects_bar=True)
    logger.info(line)


def _launch(attachment: Attachment, flags: dict[str, str], program: Sequence[str]) -> None:
    """Run the job.

    Like the launchers that it replaces, this returns only if the job has finished.
    """
    from unbroken.cluster.flags.attach import combined
    from unbroken.cluster.launch import launch
    from unbroken.cluster.launcher.task_vote import process_state
    from unbroken.cluster.outcome import Outcome

    restore = process_state()
    num_trained = join(attachment, Joined("launcher"))
    remove_bootstrap()
    os.environ[ATTACHMENT] = structs.replace(
        attachment, is_rank=True, trainings_before=num_trained
    ).encoded()
    try:
        outcome, _ = launch(
            [*combined(flags, attachment.flags, attachment.slurm_nodes), "--", *program],
            _say,
        )
    except (UnbrokenError, ValueError) as error:
        code = error.exit_code if isinstance(error, UnbrokenError) else 2
        outcome = Outcome(exit_code=code, reason=f"ERROR: {error}")
    except SystemExit as end:  # the launcher of another Slurm task has run this node's workers
        outcome = Outcome(
            exit_code=int(end.code or 0),
            reason="the launcher of this node's first Slurm task has ended",
        )
    finally:
        signal.set_wakeup_fd(-1)
        restore()
    report = msgspec.json.encode(outcome).decode()
    ended = Ended(report, outcome.is_spare, bool(outcome.end_signal), outcome.is_over_budget)
    is_reported = tell(ended, attachment.link) is not None
    if not (outcome.exit_code or outcome.end_signal):
        return
    if not is_reported:
        _say(outcome.reason)
    # After a stop, the command must not go on as if the training had finished. The supervisor exits
    # with the outcome's own code.
    sys.exit(outcome.exit_code or 128 + signal.Signals[str(outcome.end_signal)])
