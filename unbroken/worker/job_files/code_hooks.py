"""Record the job's own Python modules, and give a restart their first content.

A person may edit `model.py`, or check out another branch, while the job trains. A restart must
still run the code that its snapshots were computed with. Installed libraries are not recorded.
"""

from __future__ import annotations

import builtins
import os
import sys
import tokenize
from contextlib import ExitStack
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from typing import Any

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.job_files.process import JobFiles
from unbroken.worker.job_files.view import View, not_found
from unbroken.worker.modules import is_installed


class ImportHooks(ExitStack):
    """The patches of Python's import system. Create it after `open` has been replaced."""

    def __init__(self, files: JobFiles, view: View) -> None:
        super().__init__()
        self._files = files
        self._record = files.record
        self._view = view
        path_stats = SourceFileLoader.path_stats
        get_data = SourceFileLoader.get_data
        first_contents: dict[str, bytes] = {}

        def stats_unless_edited(loader: SourceFileLoader, path: str) -> Any:
            is_library = "-packages/" in path
            content = None if is_library else self._record.call(self._read, loader.name, path)
            if content is None:
                return path_stats(loader, path)
            first_contents[path] = content
            raise not_found(path)  # Python then neither reads nor writes cached bytecode

        def recorded_data(loader: SourceFileLoader, path: str) -> bytes:
            return first_contents[path] if path in first_contents else get_data(loader, path)

        self.enter_context(
            Patch(declared.RECORDED_CODE, SourceFileLoader, path_stats=stats_unless_edited)
        )
        if self._record.inputs.is_restart:
            self.enter_context(
                Patch(declared.RECORDED_CODE, SourceFileLoader, get_data=recorded_data)
            )
            # Triton and TorchScript compile the text that `inspect` reads through `tokenize`.
            self.enter_context(Patch(declared.FILE_OPENS, tokenize, _builtin_open=builtins.open))
            sys.meta_path.append(self)
            self.callback(sys.meta_path.remove, self)

    def _read(self, name: str, file: str) -> bytes | None:
        """Record a module. Returns its first content if the file has been edited since."""
        spec = spec_from_file_location(name, file)
        path = self._view.path_of(file)
        if spec is None or is_installed(spec) or not self._files.may_be_input(path):
            return None
        return self._record.inputs.read_code(path, name)

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Find a recorded module whose file has been removed. Python asks this finder last."""
        record = self._record
        file = record.inputs.modules.get(name)
        if file is None or record.process.takes_edits or record.call(os.path.exists, file):
            return None
        return spec_from_file_location(name, file)
