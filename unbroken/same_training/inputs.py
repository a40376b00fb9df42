"""Describe what a program has read: its arguments, its environment variables and its files.

`settings.py` stores this with the run, and compares it at the next launch. It must stay equal when
a person starts the same command again. A value that is not a number may be a secret, so it becomes
a short digest: `--lr 0.1` is stored as it is, and the value of `--name x` as a digest.
"""

from __future__ import annotations

import ast
import contextlib
import os
import re
import sys
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from unbroken.core.interpreter.installed import is_in_site_packages
from unbroken.core.interpreter.optional_part import PACKAGE
from unbroken.worker.record.command import LIBRARIES, NO_SETTING, SECRET_NAME, without_addresses
from unbroken.worker.record.entries import Input, Polled
from unbroken.worker.record.launch_record import LaunchRecord, short_digest
from unbroken.worker.record.reads import Reads
from unbroken.worker.record.shell_settings import without_own_launch

DIGEST = "#"
"""Begins a value that is stored only as a digest."""

VARIABLE = "the variable "
"""Begins the name of an input that is an environment variable."""

_NAMED = re.compile(r"(--?[A-Za-z][\w.-]*)(?:=(.*))?|\+*([A-Za-z][\w./@-]*)=(.*)", re.DOTALL)
_NUMBER = re.compile(r"[-+]?(?:\d{1,9}(?:\.\d*)?|\.\d+)(?:e[-+]?\d+)?|true|false", re.IGNORECASE)
_MAX_NUMBERS_CHARS = 40
_READ_VARIABLE = re.compile(rb"""(?:environ\[|environ\.get\(|getenv\()\s*["']([A-Z]\w*)["']""")
_OF_THE_PLATFORM = re.compile(
    r"^(?:_|RANK|PATH|(?:OLD)?PWD|SHLVL|TERM|TMPDIR|HOSTNAME|HOME|USER)$|"
    r"^(?:UNBROKEN|TORCH\w*|SLURM|CONDA|CUDA|NCCL|GLOO|OMPI?|PMIX?|PYTHON\w*|PYTEST|LD|XDG|WANDB|"
    r"MLFLOW|HF|AWS|RAY)(?:$|_)|"
    r"(?:^|_)(?:WORLD_SIZE|(?:LOCAL|NODE|GROUP)_RANK|NODES?|GPUS?|THREADS|DEVICES|HOST|PORT|ADDR|"
    r"SOCKET|TOKEN|KEY|SECRET|PASSWORD|RESUME)(?:$|_)"
)
"""Variables that say where a job runs or that hold a credential. Any launch may have others."""


def arguments_by_name(arguments: Sequence[str]) -> dict[str, str]:
    """Return the value of each `--flag`, `name=value` and positional argument.

    Arguments that only say where to resume are left out. A file that they select is an input.
    """
    return {
        name: _stored(name, " ".join(words))
        for name, words in _values_by_name(arguments).items()
        if not NO_SETTING.search(name)
    }


def _values_by_name(arguments: Sequence[str]) -> dict[str, list[str]]:
    values: dict[str, list[str]] = {}
    flag = ""
    for word in filter(None, without_addresses(arguments)):
        if found := _NAMED.fullmatch(word):
            value = found[2] or found[4]
            values.setdefault(found[1] or found[3], []).extend([value] if value else [])
            flag = "" if "=" in word else word
        else:
            values.setdefault(flag or "the argument", []).append(word)
    return values


def inputs_by_name(record: LaunchRecord, is_output: Callable[[str], bool]) -> dict[str, str]:
    """Return the files, the streams and the variables that the set-up has read.

    Files that the job itself writes, or that its set-up waits for, are left out. So is the code
    of libraries, which a traceback reads.
    """
    awaited = {entry.path for entry in record.history.entries(Polled) if not entry.section}

    # A *held* file is a source or settings file of which the launch record keeps the content.
    def counts(entry: Input) -> bool:
        is_installed = entry.path.startswith(PACKAGE) or is_in_site_packages(entry.path)
        is_library = is_installed and (entry.path.endswith(".py") or not entry.is_held)
        return not (is_library or entry.path in awaited or is_output(entry.path))

    reads = record.reads()
    arguments = record.process.arguments
    held = list(filter(counts, reads.held))
    inputs = {_name_of_file(entry.path): DIGEST + entry.version for entry in held}
    for entry in filter(counts, reads.new_files):
        # The shell may write it into a folder that is named after the job's id or the time.
        name = without_own_launch(_name_of_file(entry.path)).replace("\0", "*")
        inputs[name] = DIGEST + entry.version
    inputs |= {name: DIGEST + version for name, version in reads.streams.items()}
    inputs |= _data_files(filter(counts, reads.data), arguments)
    files = [*_installed_program(), *(entry.path for entry in held)]
    return inputs | _variables(reads, arguments, files)


def _name_of_file(path: str) -> str:
    relative = os.path.relpath(path)
    return f"the file {path if relative.startswith('..') else relative}"


def _data_files(entries: Iterable[Input], arguments: Sequence[str]) -> dict[str, str]:
    """Return the data files' digests by base name. Their folder may depend on a variable or on the
    node's disk.
    """
    versions = {entry.path: entry.version for entry in entries}
    by_name = defaultdict(set)
    for path, version in versions.items():
        by_name[f"the data file {os.path.basename(path)}"].add(version)
    for name, words in _values_by_name(arguments).items():
        if NO_SETTING.search(name):
            for path in versions.keys() & map(os.path.abspath, words):
                by_name[f"the file of {name}"].add(versions[path])
    return {name: DIGEST + short_digest(" ".join(sorted(found))) for name, found in by_name.items()}


def _variables(reads: Reads, arguments: Sequence[str], files: Sequence[str]) -> dict[str, str]:
    """Return the environment variables that count as settings of the program in `files`.

    A variable counts if one of these holds:

    - Code in `files` has read it during the set-up.
    - A library has read it, and its name occurs in `files` or in the arguments.
    - The source has a call such as `os.getenv("NAME")`, which may run only in the training loop.
    """
    texts = [os.fsencode(" ".join(arguments))]
    names: set[str] = set()
    for path in set(files):
        with contextlib.suppress(OSError):
            texts.append(Path(path).read_bytes())
            if path.endswith(".py"):
                names.update(map(bytes.decode, _READ_VARIABLE.findall(texts[-1])))
    # A settings file may name a variable, as in `${oc.env:SEED}`.
    mentioned = {word.decode() for text in texts for word in re.findall(rb"\w{2,}", text)}
    own = set(map(os.path.abspath, files))
    for name, readers in reads.readers.items():
        if name in mentioned or not own.isdisjoint(map(os.path.abspath, readers)):
            names.add(name)
    found = {}
    for name in sorted(name for name in names if not _OF_THE_PLATFORM.search(name)):
        value = os.environb.get(os.fsencode(name), b"")
        stored = _stored(name, os.fsdecode(value))
        # A text that the program has set itself may be new at each start.
        if name not in reads.assigned or DIGEST not in stored:
            found[VARIABLE + name] = stored
    return found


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


def has_same_settings(before: str, now: str) -> bool:
    """Return True if two values of `inputs_by_name` differ only in what is no setting.

    The value of a text that a shell has written has two digests: see `shell_settings.version_of`.
    """
    if not (before.startswith(DIGEST) and now.startswith(DIGEST)):
        return False
    old, new = (value.removeprefix(DIGEST).split() for value in (before, now))
    return not set(old).isdisjoint(new)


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
    """Return a value as it is stored: short numbers as they are, and anything else as a digest.

    All credentials are stored alike, because a renewed one is not a changed setting.
    """
    if SECRET_NAME.search(name):
        return DIGEST
    value = without_own_launch(value)
    is_numbers = all(_NUMBER.fullmatch(word) for word in value.replace(",", " ").split())
    is_shown = is_numbers and len(value) <= _MAX_NUMBERS_CHARS
    return value if is_shown else DIGEST + short_digest(value)
