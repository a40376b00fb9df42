"""Honour environment variables that a script sets before it imports torch.

A forked worker has torch imported already, so a line such as `os.environ["OMP_NUM_THREADS"] = "4"`
at the top of the script would come too late. When the script reaches that import with such a
variable changed, the worker restarts itself as a new interpreter.
"""

from __future__ import annotations

import builtins
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from unbroken.core.log import logger
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.standby.parking import parking

READ_BY_NATIVE_CODE = (
    "TORCH_",
    "PYTORCH_",
    "ATEN_",
    "C10_",
    "OMP_",
    "GOMP_",
    "KMP_",
    "MKL_",
    "OPENBLAS_",
)
"""Prefixes of variables that libraries may read when they are loaded, where Python cannot observe
it.
"""

READ_AT_EACH_USE = frozenset({"PYTORCH_NVML_BASED_CUDA_CHECK"})
"""Variables that may be set after the import of torch. Lightning sets this one at its own import.
"""

_read: set[str] = set()
_packages: set[str] = set()


@contextmanager
def recording(modules: Iterable[str]) -> Iterator[None]:
    """Record the variables that are read while the fork server imports `modules`."""
    _packages.update({name.partition(".")[0] for name in modules} - {"unbroken"})
    with variables_read() as names:
        yield
    _read.update(names)


@contextmanager
def variables_read() -> Iterator[set[str]]:
    """Collect the names that Python code looks up in `os.environ`."""
    names: set[str] = set()
    kind: Any = type(os.environ)
    original = kind.__getitem__

    def getitem(self: Any, name: str) -> Any:
        names.add(name)
        return original(self, name)

    with Patch(declared.EARLY_VARIABLES, kind, __getitem__=getitem):
        yield names


def affects_imports(name: str) -> bool:
    """Return True if the preloaded modules may have read this variable."""
    return name not in READ_AT_EACH_USE and (name in _read or name.startswith(READ_BY_NATIVE_CODE))


def watch(argv: Sequence[str]) -> None:
    """Check the environment at the script's first import of a preloaded package.

    `argv` is the worker's command line.
    """
    original = builtins.__import__
    before = dict(os.environ)
    directory = os.getcwd()

    def checked_import(name: str, *args: Any, **kwargs: Any) -> Any:
        if name.partition(".")[0] in _packages and patch.targets:  # not undone yet
            patch.undo()
            changed = {key for key, _ in before.items() ^ os.environ.items()}
            if late := sorted(filter(affects_imports, changed)):
                if parking() is not None:  # a new interpreter would not wait
                    sys.exit(
                        f"the script sets {', '.join(late)} before importing {name}: export it "
                        "before `unbroken run` instead"
                    )
                if before.get("LOCAL_RANK") == "0":
                    logger.info(
                        f"the script sets {', '.join(late)} before importing {name}, so workers "
                        "start without the warm fork server. For faster restarts, export the same "
                        "value before `unbroken run`"
                    )
                os.chdir(directory)
                os.execve(
                    sys.executable, [sys.executable, "-u", "-m", "unbroken.worker", *argv], before
                )
        return original(name, *args, **kwargs)

    patch = Patch(declared.EARLY_VARIABLES, builtins, __import__=checked_import)
