"""Describe a program's command in a form that stays equal when a person starts it again.

Addresses, job ids and the time of the launch are left out. A value that is no number may be a
secret, so it becomes a short digest.
"""

from __future__ import annotations

import ast
import contextlib
import os
import re
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from unbroken.core.interpreter.installed import is_in_site_packages
from unbroken.core.interpreter.optional_part import PACKAGE
from unbroken.core.launch.timestamps import without_time
from unbroken.worker.record.entries import Polled
from unbroken.worker.record.launch_record import LaunchRecord, short_digest

DIGEST = "#"
"""Begins a value that is stored only as a digest."""

OF_THE_HOST = re.compile(
    r"_$|SHLVL|OLDPWD|(?:UNBROKEN|TORCH\w*|SLURM|CONDA)_|(?:\w+_)?(?:PORT|ADDR|DEVICES|\w*PATH)$"
)
"""Matches the names of variables that say where a program runs."""

LIBRARIES = sys.stdlib_module_names | {
    *("unbroken", "joblib", "torch", "accelerate", "transformers", "trl", "deepspeed"),
    *("lightning", "pytorch_lightning", "lightning_fabric"),
}
"""The packages on a training's stack that are no part of its program."""

_ADDRESS_FLAG = re.compile(r"--(?:\w+[-_])*(?:port|addr|endpoint|rdzv[-_]id)[=\0][^\0]*")
_OF_THE_LAUNCH = re.compile(r"JOB_?ID$|^HOSTNAME$|TMPDIR$")
_MIN_CHARACTERS = 4

_NAMED = re.compile(r"(--?[A-Za-z][\w.-]*)(?:=(.*))?|\+*([A-Za-z][\w./@-]*)=(.*)", re.DOTALL)
_NUMBER = re.compile(r"[-+]?(?:\d{1,9}(?:\.\d*)?|\.\d+)(?:e[-+]?\d+)?|true|false", re.IGNORECASE)
_MAX_NUMBERS_CHARS = 40
_NO_SETTING = re.compile(r"resume|ckpt.path|(?:local|node|machine|global).rank")
_SECRET_NAME = re.compile(r"(?i)(?:password|passwd|secret|(?:api|access).?key|[-_.]token|\bpin)$")
_READ_VARIABLE = re.compile(rb"""(?:environ\[|environ\.get\(|getenv\()\s*["']([A-Z]\w*)["']""")
_OF_THE_MACHINE = re.compile(
    r"(?:^|_)(?:WORLD_SIZE|(?:LOCAL|NODE|GROUP)_RANK|NODES?|GPUS?|THREADS|HOST|HOME|USER|DIR|CACHE|"
    r"ID|URL|URI|SOCKET|TOKEN|KEY|SECRET|PASSWORD|RESUME)(?:$|_)|^(?:RANK|PWD|TERM|TMPDIR|HOSTNAME)$|"
    r"^(?:CUDA|NCCL|GLOO|OMPI?|PMIX?|PYTHON\w*|PYTEST|WANDB|MLFLOW|HF|AWS|RAY)(?:$|_)"
)


def without_addresses(argv: Sequence[str]) -> list[str]:
    return _ADDRESS_FLAG.sub("", "\0".join(argv)).split("\0")


def without_launch(word: str, variables: Mapping[str, str]) -> str:
    """Remove the job's id, its host and the time from a word."""
    for name, value in variables.items():
        if len(value) >= _MIN_CHARACTERS and _OF_THE_LAUNCH.search(name):
            word = word.replace(value, "")
    return without_time(word)


def arguments_by_name(arguments: Sequence[str]) -> dict[str, str]:
    """Return the value of each `--flag`, `name=value` and positional argument.

    Those that only say where to resume are left out.
    """
    values: dict[str, list[str]] = {}
    flag = ""
    for word in filter(None, without_addresses(arguments)):
        if found := _NAMED.fullmatch(word):
            value = found[2] or found[4]
            values.setdefault(found[1] or found[3], []).extend([value] if value else [])
            flag = "" if "=" in word else word
        else:
            values.setdefault(flag or "the argument", []).append(word)
    return {
        name: _stored(name, " ".join(words))
        for name, words in values.items()
        if not _NO_SETTING.search(name)
    }


def inputs_by_name(record: LaunchRecord, is_output: Callable[[str], bool]) -> dict[str, str]:
    """Return the code and settings files that the set-up has read, and the variables in that code.

    Files that the job itself writes, or that its set-up waits for, are left out. So is the code
    of libraries, which a traceback reads. The variables of an installed program count too.
    """
    awaited = {entry.path for entry in record.history.entries(Polled) if not entry.phase}
    inputs = {}
    sources = _installed_program()
    for entry in record.inputs.held():
        is_installed = entry.path.startswith(PACKAGE) or is_in_site_packages(entry.path)
        is_library = is_installed and entry.path.endswith(".py")
        if is_library or entry.path in awaited or is_output(entry.path):
            continue
        path = os.path.relpath(entry.path)
        inputs[f"the file {entry.path if path.startswith('..') else path}"] = DIGEST + entry.version
        if path.endswith(".py"):
            sources.append(path)
    for name in _variables_in(sources):
        value = os.fsdecode(os.environb.get(name.encode(), b""))
        inputs[f"the variable {name}"] = _stored(name, value)
    return inputs


def _installed_program() -> list[str]:
    """Return the imported files of the package that has started this training, if pip has installed
    it.
    """
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__package__") or frame.f_globals.get("__name__") or ""
        package = module.partition(".")[0]
        if package not in LIBRARIES:
            break
    if package in LIBRARIES or not is_in_site_packages(frame.f_code.co_filename):
        return []
    modules = [one for name, one in sys.modules.copy().items() if name.split(".")[0] == package]
    # A lazy module would import something for a missing attribute.
    paths = [getattr(one, "__dict__", {}).get("__file__") for one in modules]
    return [frame.f_code.co_filename, *(path for path in paths if path and path.endswith(".py"))]


def _variables_in(sources: Sequence[str]) -> list[str]:
    """Return the variables that these files read by name, without those that describe the host."""
    names: set[str] = set()
    for path in set(sources):
        with contextlib.suppress(OSError):
            names.update(map(bytes.decode, _READ_VARIABLE.findall(Path(path).read_bytes())))
    return sorted(
        one for one in names if not (OF_THE_HOST.match(one) or _OF_THE_MACHINE.search(one))
    )


def is_same_code(record: LaunchRecord, before: str, now: str) -> bool:
    """Return True if two versions of a Python file differ only in comments and formatting.

    Both are values of `inputs_by_name`. Docstrings count, because some programs read their
    defaults or prompts from them.
    """
    old, new = (record.storage.content(one.removeprefix(DIGEST)) for one in (before, now))
    if old is None or new is None:
        return False
    try:
        return ast.dump(ast.parse(old)) == ast.dump(ast.parse(new))
    except (SyntaxError, ValueError, RecursionError):
        return False


def _stored(name: str, value: str) -> str:
    """A credential is no setting, and may have been renewed."""
    if _SECRET_NAME.search(name):
        return DIGEST
    variables = {os.fsdecode(key): os.fsdecode(text) for key, text in os.environb.items()}
    value = without_launch(value, variables)
    is_numbers = all(_NUMBER.fullmatch(word) for word in value.replace(",", " ").split())
    is_shown = is_numbers and len(value) <= _MAX_NUMBERS_CHARS
    return value if is_shown else DIGEST + short_digest(value)
