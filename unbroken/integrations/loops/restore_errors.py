"""Recognise an error that the restore has probably caused, and tell the user how to go on.

`unbroken run --attach DIR --loops` protects an unedited script that has its own training loop. It
has to infer which variables to restore, and can be wrong. The script may then raise an error that
it would never raise otherwise. `LoopRun` asks `may_be_from_restore` about an error that leaves the
loop soon after a resume.

Such an error must not be blamed on a batch, so no step is skipped for it. The worker reports it to
the launcher as *doubted*. The launcher restarts twice more, in case it is transient, and then stops
the job. Its last message has the text of `fallback_advice`: a command that continues from the
program's own checkpoint.
"""

from __future__ import annotations

import ast
import itertools
import os
import re
import shlex
import sys
from collections.abc import Iterable

from unbroken.core.errors import UnbrokenError
from unbroken.core.launch.trial import trial_in_force
from unbroken.diagnosis.errors import kind_of_exception
from unbroken.integrations.loops.sites import last_name, sources_with
from unbroken.worker.attach.trainings import nearest_training
from unbroken.worker.job_files.classify import Kind, is_of_kind, parents
from unbroken.worker.job_files.current import training_outputs
from unbroken.worker.job_files.own_checkpoints import OWN_CHECKPOINT, is_checkpoint

MAX_FILES = 10_000
"""The search for a checkpoint looks at no more files than this in the job's output folders."""

WITH_CHECKPOINT = """\
The run keeps its snapshots. This command continues from the program's own newest checkpoint, with \
restarts and without snapshots. If the program does not load it, it is stopped before it \
trains: add its option to resume then.
    {command}"""

WITHOUT_CHECKPOINT = """\
The run keeps its snapshots, and `unbroken export` writes their weights. No checkpoint of the \
program's own was found. This command runs it with restarts and without snapshots:
    {command}"""

_RESUME_OPTION = re.compile(r"--(auto.)?(resume|continue)(.(from|train|training|checkpoint|path))*")


def may_be_from_restore(
    error: BaseException, *, has_passed_before: bool, has_stepped: bool, is_computing: bool
) -> bool:
    """Return True if an error in a restored process may have been caused by the restore.

    Args:
        error: The exception that has left the training loop.
        has_passed_before: An earlier process has run this step or this code without the error.
        has_stepped: This process has finished at least one step.
        is_computing: The error came before the step's update, where a bad batch could cause it.
    """
    # unbroken's own search for the origin of a NaN raises FloatingPointError.
    if not isinstance(error, Exception) or isinstance(error, UnbrokenError | FloatingPointError):
        return False
    # "data" is an error about a sample, from inside a data loader. "script" is any other error of
    # the program. The remaining kinds, such as a failed device or network, are not the restore's.
    kind = kind_of_exception(error)
    if has_passed_before:
        return kind in ("script", "data")
    may_be_batch = has_stepped and is_computing and not isinstance(error, NameError)
    return kind == "script" and not may_be_batch


def fallback_advice() -> str:
    """Return a message with a command that runs the job without `--loops`. Call during training.

    If the program has written a checkpoint of its own, the command continues from it.
    """
    # Under `unbroken check`, the arguments are the check's own, and not the user's.
    if trial_in_force() is not None:
        return "Otherwise leave out --loops, and use the program's own checkpoints."
    training = nearest_training()
    assert training is not None
    attachment = training.attachment
    words = without_loops(shlex.split(attachment.arguments), f"{attachment.directory}-own")
    checkpoint = newest_checkpoint(training_outputs())
    if not checkpoint:
        return WITHOUT_CHECKPOINT.format(command=f"unbroken run {shlex.join(words)}")

    # Add an option only if the command names the Python program itself. A shell script may not pass
    # its arguments on.
    if os.path.basename(sys.argv[0]) in map(os.path.basename, words):
        words += _resume_arguments(checkpoint)
    command = f"{OWN_CHECKPOINT}={shlex.quote(checkpoint)} unbroken run {shlex.join(words)}"
    return WITH_CHECKPOINT.format(command=command)


def without_loops(arguments: list[str], directory: str) -> list[str]:
    """Return the arguments of `unbroken run` with another folder, and without `--loops`."""
    kept = ["--attach", directory]
    words = iter(arguments)
    for word in words:
        flag, equals, _ = word.replace("_", "-").partition("=")
        if flag in ("--attach", "--loops-in"):
            if not equals:
                next(words, None)
        # The program's own command begins here, and is kept as it is.
        elif word == "--" or word.endswith(".py"):
            kept += [word, *words]
        elif word != "--loops":
            kept.append(word)
    return kept


def newest_checkpoint(outputs: Iterable[str]) -> str:
    """Return the newest checkpoint among these files and in these folders, or "".

    A folder such as `step20` counts as one checkpoint. One of step 0 is chosen last, because each
    restart's set-up may have saved it again.
    """
    recorded = set(outputs)
    files = set(recorded)
    below = (
        os.path.join(folder, name)
        for path in recorded
        for folder, _, names in os.walk(path)
        for name in names
    )
    files.update(itertools.islice(below, MAX_FILES))
    by_age = sorted(filter(os.path.isfile, files), key=os.path.getmtime, reverse=True)
    for file in filter(is_checkpoint, by_age):
        # The folders above the file that are, or are inside, one of `outputs`. Innermost first.
        folders = [one for one in parents(file) if not recorded.isdisjoint((one, *parents(one)))]
        checkpoint = next((one for one in folders if is_of_kind(one, Kind.CHECKPOINT)), file)
        if not is_of_kind(checkpoint, Kind.STEP_0):
            return checkpoint
    return next(filter(is_checkpoint, by_age), "")


def _resume_arguments(checkpoint: str) -> list[str]:
    """Return the arguments that make the program resume, such as `--resume PATH`, or an empty list.

    The option is found among the calls of argparse's `add_argument` in the user's code.
    """
    sources = sources_with("add_argument")
    # A source's first scope is the syntax tree of its whole module.
    for node in (node for source in sources for node in ast.walk(source.interpreted_scopes[0])):
        if not isinstance(node, ast.Call) or last_name(node.func) != "add_argument":
            continue
        flags = (str(one.value) for one in node.args if isinstance(one, ast.Constant))
        flag = next(filter(_RESUME_OPTION.fullmatch, flags), "")
        keywords = {one.arg: ast.unparse(one.value) for one in node.keywords} if flag else {}
        if keywords.get("action") == "'store_true'":
            return [flag]
        if flag and "action" not in keywords and keywords.get("type") not in ("int", "bool"):
            return [flag, checkpoint]
    return []
