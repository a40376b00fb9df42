"""Begin the launch record of this process, before its program runs.

The worker, the fork server and the start-up hook of `--attach` call `begin`. It describes the
process, and installs the hooks through which `record` and `job_files` follow the program.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import re
import runpy
import shlex
import shutil
import signal
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from unbroken.core.errors import Refused, UnbrokenError
from unbroken.core.host.runtime import runtime_directory
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.launch.attachment import attachment_in_force
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.log import logger
from unbroken.core.options.permissions import (
    permissions_in_force,
)
from unbroken.core.options.settings import early_choice
from unbroken.core.ports import environment
from unbroken.core.scheduler.platforms import own_copy
from unbroken.core.scheduler.scheduler_job import is_requeued
from unbroken.worker.attach.import_hooks import is_multiprocessing_interpreter
from unbroken.worker.attach.placeholder import is_training_program
from unbroken.worker.attach.trainings import has_run, has_trained, nearest_training, next_directory
from unbroken.worker.attached_link import Delegating, Recording, ask, own_placeholder
from unbroken.worker.job_files.check import watch_files
from unbroken.worker.job_files.current import end, install, job_files
from unbroken.worker.job_files.killed_attempt import end_second_attempt
from unbroken.worker.job_files.own_checkpoints import must_resume
from unbroken.worker.job_files.process import JobFiles
from unbroken.worker.link import LAUNCH_FILE, Ask, Launch, tell
from unbroken.worker.record.current import is_inherited, launch_record
from unbroken.worker.record.inputs import NOT_AVAILABLE, NOT_USED
from unbroken.worker.record.launch_record import Process, short_digest
from unbroken.worker.stepped_down import leave_out_hooks
from unbroken.worker.suspects import watch_errors

PARENT_RECORDS = "UNBROKEN_PARENT_RECORDS"
"""Tells a child of `multiprocessing` the folder of its parent's record.

It cannot derive that during a training, which hides the attachment from its children.
"""

_RANK_ARGUMENT = re.compile(r"--local[-_]rank=\d+")
_SHELLS = ("bash", "sh", "dash", "zsh")
_SHELL_OPTION = re.compile(r"[-+][^-cs]+|--\w+")
_MAX_ARGUMENT_BYTES = 100_000
_MKDIR = """#!/bin/sh
for word; do [ -n "$(ls -A -- "$word" 2>/dev/null)" ] && exec {real} -p "$@"; done
exec {real} "$@"
"""


def begin(
    argv: Sequence[str],
    *,
    is_standby: bool = False,
    spawned_rank: int | None = None,
    num_spawns: int = 0,
    is_helper: bool = False,
    is_late: bool = False,
) -> None:
    """Begin the record, unless it is turned off or there is no launcher.

    Args:
        argv: The script or module, and its arguments.
        spawned_rank: The number that `torch.multiprocessing.spawn` has given this process.
        num_spawns: How often its parent had called that function before.
        is_helper: `multiprocessing` has started this interpreter. It gets the recorded code, and
            adds nothing.
        is_late: The set-up has run already, and has seeded the generators.

    Raises:
        UnbrokenError: The run's storage fails, and this node has no copy of the record.
    """
    watch_errors()
    leave_out_hooks()
    if (trial := trial_in_force()) is not None:
        watch_files(trial, has_trained)
    if launch_record() is not None and spawned_rank is None:
        return
    with OptionalPart(
        "the launch record", is_own=lambda error: not isinstance(error, UnbrokenError)
    ).guard():
        is_off = early_choice("launch", "launch_record") == "off" or (trial and not trial.files)
        launch = None if is_off else tell(Ask())
        if launch is None or not launch.round:
            return
        is_forked = is_inherited() and not is_multiprocessing_interpreter()
        end()
        process = _describe(launch, argv, is_child=is_helper or spawned_rank is not None)
        process.is_standby = is_standby
        process.is_helper = is_helper
        process.is_attached &= not is_helper
        if spawned_rank is not None:
            process.rank = spawned_rank
        if num_spawns:  # the members of an ensemble must differ
            process.seed += f"-{num_spawns}"
            process.private = process.private.with_name(f"{process.private.name}-{num_spawns}")
        # A fork continues its parent's generators.
        _before_set_up(install(process, seeds=not (is_helper or is_forked or is_late)))


def _before_set_up(files: JobFiles) -> None:
    """Prepare the job's files for a set-up that may be a repeat.

    Only the node of rank 0 backs them up, because all nodes see the same ones.
    """
    record = files.record
    training = nearest_training() if record.process.is_attached else None
    if training is not None and training.is_in_numbered_folder:
        is_first_node = os.environb.get(b"GROUP_RANK", b"0") == b"0" and not record.process.copy
        keeps = is_first_node and not record.process.is_standby
        record.call(files.before_set_up, training.number, training.directory, keeps=keeps)


def begin_in_interpreter(argv: Sequence[str]) -> None:
    """Like `begin`, while Python starts and is going to run the program by itself."""
    try:
        begin(argv, is_helper=argv[0] == "-c")
        record = launch_record()
        is_edited = (
            record is not None
            and record.call(record.inputs.read_code, os.path.abspath(argv[0])) is not None
        )
    except UnbrokenError as error:  # Python would only print it, and run the program
        logger.error(error)
        os._exit(error.exit_code)
    if record is None:
        end_second_attempt("the launch record is off")
    if is_edited:
        sys.addaudithook(_run_recorded)


def _run_recorded(event: str, args: tuple[Any, ...]) -> None:
    """An audit hook that runs the recorded content of an edited main script.

    The interpreter would read that script in C, whereas `runpy` reads it through our hooks.
    """
    if event == "cpython.run_file":
        runpy.run_path(args[0], run_name="__main__")
        raise SystemExit(0)


def promote() -> None:
    """Call when a hot standby has become a worker."""
    files, launch = job_files(), tell(Ask())
    if files is None or launch is None:
        return
    record = files.record
    record.call(files.promoted, launch.round, _rank())
    _before_set_up(files)
    if environment("LOCAL_RANK", "0") != "0":
        return
    for path in record.call(record.inputs.edited_since_read) or ():
        if record.process.takes_edits:
            logger.info(
                f"{path} has changed since the hot standby read it, so the workers start once more"
            )
            os.kill(os.getpid(), signal.SIGKILL)
        logger.warning(NOT_USED.format(path=path))


def join_job(launch: Launch, rank: int) -> None:
    """Call when the supervisors of the ranks that a platform has started have met."""
    if (record := launch_record()) is not None:
        record.call(record.joined, launch.id, launch.round, rank)


def _describe(launch: Launch, argv: Sequence[str], *, is_child: bool) -> Process:
    """Collect the facts that `LaunchRecord` needs. A child gets its parent's names and seed.

    `program` and `command` are digests that name the record: in the run folder, and on this node.
    """
    attachment = attachment_in_force()
    arguments = [word for word in argv[1:] if not _RANK_ARGUMENT.fullmatch(word)]
    directory = "" if attachment is None else next_directory(attachment)
    program = short_digest(os.path.basename(argv[0]))
    command = short_digest("\0".join([program, directory, *arguments]))

    # All ranks need one seed without talking to each other. A command that a shell script repeats
    # needs a new one each time.
    has_launcher_rank = attachment is None or attachment.is_rank
    seed = launch.round + os.path.basename(directory) if has_launcher_rank else os.urandom(8).hex()
    is_child = is_child or (not has_launcher_rank and bool(environment("LOCAL_RANK")))

    # The supervisor's folder outlives a launcher inside the command.
    link = (
        attachment.link
        if attachment is not None and os.path.exists(attachment.link)
        else environment(LAUNCH_FILE)
    )
    if own_placeholder() and (index := ask(link, Recording(command)).index):
        command = short_digest(f"{command} {index}")
    folder = Path(link).with_name("record")
    if is_child and is_multiprocessing_interpreter():
        folder = Path(environment(PARENT_RECORDS) or folder)
    first_program, command, seed, *first_arguments = _shared_with_children(
        folder, [program, command, seed, *map(short_digest, arguments)], is_child=is_child
    )
    if first_program == program:
        arguments = _without_additions(arguments, first_arguments)
    exists = ("://" in directory or os.path.isdir(directory)) and has_run(directory)
    # Below a shell, the unfinished run may be another program's.
    awaited = "" if own_placeholder() and not has_launcher_rank and not exists else launch.awaited
    return Process(
        private=folder / command,
        program=first_program,
        arguments=arguments,
        launch=launch.id,
        round=launch.round,
        rank=_rank(),
        seed=seed,
        copy=None if has_launcher_rank else _copy(),
        directory=directory if exists else awaited,
        future_directory="" if exists else directory,
        must_find=bool(awaited),
        is_attached=attachment is not None,
        allowed=permissions_in_force(),
        launched_s=os.path.getmtime(link),
        slurm_job=environment("SLURM_JOB_ID"),
        is_requeued=is_requeued(),
        has_other_nodes=environment("GROUP_WORLD_SIZE", "1") != "1",
        has_delegated=partial(_has_delegated, link, _num_trained(link)),
        is_training_program=is_training_program,
        sees_all_outputs=attachment is not None and _must_see_outputs(launch),
        shared=_shared_folder(command) if attachment is not None else "",
        ask=partial(ask, link),
    )


def _must_see_outputs(launch: Launch) -> bool:
    """Return True if a repeated set-up must see the outputs that a restart usually hides from it.

    That is so if the program has to resume from its own checkpoint, or if the hooks that hide files
    are turned off.
    """
    hooks = {part.name for part in launch.step_downs if part.level == "hook"}
    has_run = bool(launch.runs) and all(part.level != "snapshots" for part in launch.step_downs)
    return not hooks.isdisjoint(("file_opens", "file_view")) or (not has_run and must_resume())


def _shared_folder(command: str) -> str:
    with contextlib.suppress(Refused, OSError):
        return os.path.join(runtime_directory(), f"writes-{command}")
    return ""


def _shared_with_children(folder: Path, own: list[str], *, is_child: bool) -> list[str]:
    """Give the ranks that a program starts by itself their parent's values.

    A new variable would rule out the fork server's imports.
    """
    with contextlib.suppress(OSError):
        if is_child:
            # The parent that counts is not a fork server.
            parent = getattr(multiprocessing.parent_process(), "pid", os.getppid())
            return (folder / f"process-{parent}").read_text().split("\n")
        folder.mkdir(exist_ok=True)
        (folder / f"process-{os.getpid()}").write_text("\n".join(own))
    return own


def _without_additions(arguments: list[str], parent_digests: Sequence[str]) -> list[str]:
    """Return the parent's arguments, if a script has started itself with those and further ones.

    Under Hydra, Lightning adds `hydra.job.name=train_ddp_process_1`. That rank would take every
    later launch for an edited one, and would see the checkpoints that are hidden from rank 0.
    """
    by_digest = {short_digest(word): word for word in arguments}
    if by_digest.keys() >= set(parent_digests):
        return [by_digest[digest] for digest in parent_digests]
    return arguments


def _has_delegated(link: str, num_trained_before: int) -> bool:
    """Return True if this process has not trained, but a program that it has started has.

    The launcher's count is not enough: in a parallel sweep, another program may have raised it.
    """
    if has_trained() or _num_trained(link) <= num_trained_before:
        return False
    return not own_placeholder() or ask(link, Delegating()).has_trained


def _num_trained(link: str) -> int:
    launch = tell(Ask(), link)
    return 0 if launch is None else launch.num_trained


def _rank() -> int:
    """Return this process's rank. Unlike `os.environ`, `os.environb` ties no hot standby to it."""
    text = os.environb.get(b"RANK") or os.environb.get(b"LOCAL_RANK") or b"0"
    return int(text) if text.isdigit() else 0


def _copy() -> int | None:
    copy = own_copy({os.fsdecode(name): os.fsdecode(value) for name, value in os.environb.items()})
    return None if copy is None else copy.index


def is_shell_script(argv: Sequence[str]) -> bool:
    """Return True if a shell runs this command, by its name or by its first line."""
    if os.path.basename(argv[0]) in _SHELLS or argv[0].endswith(".sh"):
        return True
    with contextlib.suppress(OSError), open(argv[0], "rb") as file:
        line = os.fsdecode(file.readline(256))
        return line.startswith("#!") and any(os.path.basename(x) in _SHELLS for x in line.split())
    return False


def recorded_command(argv: list[str]) -> list[str]:
    """Return a command that runs the first content of a shell script, if that has been edited.

    Raises Refused if none can.
    """
    shell = _shell_with_options(argv)
    script, *arguments = argv[len(shell) :] or [""]
    is_script = bool(shell) or script.endswith(".sh")
    if is_script or attachment_in_force() is not None:
        begin(argv)
    record = launch_record()
    if record is None or not is_script:
        return argv
    if record.process.directory and record.process.is_attached:
        record.call(_let_mkdir_succeed, record.process.private.with_name("bin"))
    content = record.call(record.inputs.read_code, os.path.abspath(script))
    if content is None:
        return argv
    # Under `-c`, a script cannot find its folder by BASH_SOURCE, and must fit in one argument.
    if b"BASH_SOURCE" in content or len(content) > _MAX_ARGUMENT_BYTES:
        raise Refused(NOT_AVAILABLE.format(path=script))
    text = os.fsdecode(content)
    first_line = text.partition("\n")[0]
    return [*(shell or first_line.removeprefix("#!").split()), "-c", text, script, *arguments]


def _shell_with_options(argv: list[str]) -> list[str]:
    """Return the words before the script, as `bash -euo pipefail`, or none without a shell.

    They end at `-c`, which is then taken for a script that does not exist.
    """
    if os.path.basename(argv[0]) not in _SHELLS:
        return []
    end = 1
    while end < len(argv) and _SHELL_OPTION.fullmatch(argv[end]):
        end += 2 if argv[end][1] != "-" and argv[end][-1] in "oO" else 1
    return argv[:end]


def _let_mkdir_succeed(folder: Path) -> None:
    """Give a repeated shell script a `mkdir` that accepts the folders which now hold its results.

    It still fails for an empty folder, which may be a lock.
    """
    real = shlex.quote(shutil.which("mkdir") or "/bin/mkdir")
    with contextlib.suppress(OSError):
        folder.mkdir(exist_ok=True)
        (folder / "mkdir").write_text(_MKDIR.format(real=real))
        (folder / "mkdir").chmod(0o700)
        os.environ["PATH"] = os.pathsep.join([str(folder), environment("PATH")])
