"""Make the patches of one row of the table raise, as if they had met an object that they cannot
handle. A job's script calls `break_hooks` first.

BROKEN_HOOK names the row. Each row whose patch is called leaves a file in the folder `called`.
"""

import functools
import os
import posix
import sys
import types

from unbroken.core.interpreter.optional_part import PACKAGE
from unbroken.patching import patch
from unbroken.patching.table import ROWS
from unbroken.worker.record.hook import Hook

NAMES = {row: name for name, row in ROWS.items()}
CALLED = os.path.abspath("called")
BROKEN = os.environ["BROKEN_HOOK"]
PASS_ON = ("patch.py", "meter.py", "hook.py", "glob.py", "pathlib.py", "genericpath>", " os>")
_seen = set()

SOURCE = """
def broken(*args, **kwargs):
    if must_raise():
        raise KeyError("an object that the hook has not seen")
    return hook(*args, **kwargs)
"""


def break_hooks():
    os.makedirs(CALLED, exist_ok=True)
    create, applied = patch.Patch.__init__, patch.applied_patches()

    def create_broken(self, row, owner, /, *, may_add=False, decorate=None, **hooks):
        hooks = {name: _broken(row, hook) for name, hook in hooks.items()}
        create(self, row, owner, may_add=may_add, decorate=decorate, **hooks)

    patch.Patch.__init__ = create_broken
    for one in applied:
        if one._declaration is ROWS.get(BROKEN) or not BROKEN:
            installed = {name: change.installed for name, change in one._changes.items()}
            patch.Patch(one._declaration, one._owner, may_add=True, **installed)


def _broken(row, hook):
    is_wanted = BROKEN in ("", NAMES[row])
    if not is_wanted or not callable(hook) or isinstance(hook, type | types.ModuleType):
        return hook
    if isinstance(hook, Hook):
        return Hook(hook._original, _broken(row, hook.handler))
    if isinstance(hook, types.MethodType):
        return types.MethodType(_broken(row, hook.__func__), hook.__self__)
    names = {"hook": hook, "must_raise": functools.partial(_must_raise, NAMES[row])}
    names["__name__"] = hook.__module__
    file = os.path.dirname(hook.__code__.co_filename) if hasattr(hook, "__code__") else ""
    folder = file if file.startswith(PACKAGE) else PACKAGE
    exec(compile(SOURCE, os.path.join(folder, f"broken_{NAMES[row].lower()}.py"), "exec"), names)
    broken = names["broken"]
    vars(broken).update({name: value for name, value in vars(hook).items() if "wrap" not in name})
    return broken


def _must_raise(name):
    """A hook that fails for every caller would not get past any test, so ours are spared."""
    frame = sys._getframe(2)
    while frame.f_code.co_filename.endswith(PASS_ON):
        frame = frame.f_back
    is_file_hook = name.startswith("FILE_") or name in ("LOST_MOUNTS", "EARLY_VARIABLES")
    if is_file_hook and not frame.f_code.co_filename.endswith("self_resuming.py"):
        return False
    if name not in _seen:
        _seen.add(name)
        os.close(posix.open(os.path.join(CALLED, name), os.O_CREAT))
    return bool(BROKEN)
