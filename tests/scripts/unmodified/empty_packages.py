"""Stand in for packages that need a GPU, which a program imports and a tiny job does not use.

Each attribute of such a package is an empty class, or a function that finds nothing. torch,
transformers and Megatron-Core still find that the package is missing, because they would use it.
"""

import abc
import builtins
import types

TOLD_THE_TRUTH = ("torch.", "transformers.", "peft.", "megatron.core.")


class _EmptyClass(abc.ABCMeta):
    def __getattr__(cls, name):
        return _attribute(name)

    def __getitem__(cls, key):
        return cls


class _EmptyModule(types.ModuleType):
    def __getattr__(self, name):
        return _attribute(name)


def _attribute(name):
    if name.startswith("_"):
        raise AttributeError(name)
    if name.startswith("HAVE_"):
        return False
    if name.startswith("get_"):
        return lambda *args, **kwargs: None
    return _EmptyClass(name, (), {"__init__": lambda *args, **kwargs: None})


def install(packages):
    """Answer the import statements for these packages. They never appear in `sys.modules`."""
    plain_import = builtins.__import__

    def import_or_pretend(name, globals=None, locals=None, fromlist=(), level=0):
        importer = f"{(globals or {}).get('__name__')}."
        is_empty = not level and any(f"{name}.".startswith(f"{one}.") for one in packages)
        if not is_empty or importer.startswith(TOLD_THE_TRUTH):
            return plain_import(name, globals, locals, fromlist, level)
        return _EmptyModule(name)

    builtins.__import__ = import_or_pretend
