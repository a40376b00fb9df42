"""Turn `unbroken run ...` into the command that the job had without it, for `UNBROKEN_OFF=1`.

--attach DIR -- bash job.sh                 bash job.sh
--attach DIR train.py                       python train.py
--attach DIR --nproc-per-node 8 train.py    python -m torch.distributed.run --nproc-per-node=8 ...
"""

from __future__ import annotations

import copy
import os
import shlex
import signal
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from typing import NamedTuple, NoReturn

from unbroken.cluster.flags.attach import drop_interpreter, flags_of, is_launcher, is_script
from unbroken.cluster.flags.command import UsageError, parser_for, typed_flags
from unbroken.cluster.slurm import fill_flags
from unbroken.compat.torchrun import distributed
from unbroken.core.log import logger
from unbroken.core.options.settings import OFF_VARIABLE, boolean
from unbroken.core.ports import environment, whole_environment

_FOR_RANKS = {"nproc_per_node", "nnodes"}


class PlainCommand(NamedTuple):
    """A command line, and the flags of `unbroken run` that a launcher inside it no longer gets."""

    words: list[str]
    lost_flags: list[str]


def exec_if_off(argv: Sequence[str]) -> None:
    """Replace this process with the plain command, if the variable asks for that.

    Call with the arguments of `unbroken run`, before any child process is started.
    """
    value, variables = environment(OFF_VARIABLE), dict(whole_environment())
    try:
        if not boolean(value):
            return
        words, lost_flags = plain_command(argv)
    except ValueError as error:
        _exit(f"{OFF_VARIABLE}={value}: {error}", 2)
    lost = f" It does not get {shlex.join(lost_flags)}." if lost_flags else ""
    logger.info(f"{OFF_VARIABLE} is set, so the plain command runs without protection.{lost}")
    # Python ignores these signals, and a program inherits that. `yes | head` would then not end
    # quietly.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(words[0], words, variables)
    except OSError as error:  # with a shell's exit codes
        _exit(f"{words[0]}: {error.strerror}", 127 if isinstance(error, FileNotFoundError) else 126)


def plain_command(argv: Sequence[str]) -> PlainCommand:
    """Return the plain command for the arguments of `unbroken run`. Raises ValueError."""
    made = parser_for(argv)
    args = made.parse_args(list(argv))
    typed = typed_flags(made, argv)
    if args.attach is None:
        return PlainCommand(_torchrun(made, args, typed), [])
    script = copy.copy(args)
    drop_interpreter(script)
    given = set(typed)
    if script.training_script == args.training_script:  # `python train.py` is one rank already
        given |= {name for name in _FOR_RANKS if environment(f"PET_{name.upper()}")}
    if is_script(script) and given & _FOR_RANKS and not is_launcher(script):
        return PlainCommand(_torchrun(made, script, typed | {"module"}), [])

    words = [args.training_script, *args.training_script_args]
    if is_script(args) and not args.no_python:
        words = [sys.executable, *(["-m"] if args.module else []), *words]
    return PlainCommand(words, list(flags_of(made, args, typed & _FOR_RANKS).values()))


def _torchrun(made: ArgumentParser, args: Namespace, typed: set[str]) -> list[str]:
    """Return torchrun's command line, with the flags that `unbroken run` would take from Slurm."""
    args.nproc_per_node = args.nproc_per_node.rpartition(":")[2]  # torchrun has no MIN:MAX
    before = dict(vars(args))
    step = fill_flags(args, typed, whole_environment())
    if step is not None and (step.is_undecided or step.launchers != step.tasks):
        raise UsageError(
            "torchrun would start a separate job in each task of this Slurm step. For one job, "
            "pass --nnodes and use one task per node. For separate ones, pass --standalone"
        )
    filled = {name for name, value in vars(args).items() if value != before[name]}
    known = {action.dest for action in distributed().run.get_args_parser()._actions}
    flags = flags_of(made, args, (typed | filled) & known).values()
    program = [args.training_script, *args.training_script_args]
    return [sys.executable, "-m", "torch.distributed.run", *flags, *program]


def _exit(text: str, code: int) -> NoReturn:
    logger.error(text)
    sys.exit(code)
