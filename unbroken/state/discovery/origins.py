"""Decide from where a class or function is defined whether discovery looks into it.

The script's objects may hold unregistered state, as a callback's counter does. A library's objects
mostly do not: an adapter saves them (a trainer), or they belong to the process (a logger). The
*project* is the script and every module that is not installed. There are four sorts of class:

    library     It and all its bases are from `LIBRARIES`. Discovery does not look into it.
    open        Any other class, or a plain namespace such as `argparse.Namespace`. It is searched.
    algorithm   A library's class that may hold training state, as in `peft`. It is searched too.
    container   A library's class that holds the script's data, such as `UserList`. See `audit`.
"""

from __future__ import annotations

import argparse
import dis
import functools
import inspect
import itertools
import sys
import sysconfig
from collections import UserDict
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

from unbroken.core.interpreter.installed import is_installed

_PACKAGES = """
    accelerate aim botocore clearml codecarbon comet_ml datasets deepspeed dvclive fsspec httpx
    huggingface_hub jinja2 lightning lightning_fabric lightning_utilities matplotlib mlflow neptune
    numpy omegaconf openai pandas peft pyarrow pytorch_lightning ray requests rich scipy swanlab
    tensorboard tensorboardX tokenizers torch torchdata torchtitan tqdm trackio transformers
    unbroken vllm wandb
"""
LIBRARIES = frozenset(_PACKAGES.split()) | sys.stdlib_module_names
"""The objects of all other packages are looked into like the script's own."""

_ALGORITHMS = (
    "peft.",
    "torch.ao.",
    "torch.distributed.algorithms.model_averaging.",
    "torch.distributions.",
    "torch.nn.utils.",
    "torch.optim.",
    "torch.quasirandom.",
)
"""The parts of those libraries whose objects may hold training state that no adapter saves, such as
AdaLoRA's importance scores.
"""

_CONTAINERS = (
    *("collections.", "configparser.", "multiprocessing.sharedctypes.", "scipy.sparse."),
    *("scipy.stats._continuous_distns.", "scipy.stats._discrete_distns."),
    *("scipy.stats._distn_infrastructure.", "scipy.stats._multivariate."),
)
"""The parts of those libraries whose objects hold the script's data, or its random generator."""

_MODEL_LIBRARIES = ("transformers",)
"""Those libraries whose modules are the models themselves. No adapter saves their attributes."""

_OF_THE_PROCESS = """
    _thread aim clearml comet_ml concurrent contextlib csv _csv logging matplotlib mlflow neptune
    PIL rich swanlab tempfile tensorboardX threading torch.amp torch.autograd torch.cuda
    torch.distributed torch.futures torch.profiler torch.utils.tensorboard tqdm wandb
""".split()  # noqa: SIM905
"""Modules whose objects do not affect the training. A restart keeps those that it has."""

_FRAMEWORKS = (
    "accelerate",
    "deepspeed",
    "lightning",
    "megatron",
    "peft",
    "torch",
    "torchtitan",
    "transformers",
    "unbroken",
)
"""Never part of the project, even as a checkout."""

_STANDARD_FOLDER = sysconfig.get_path("stdlib")

_NAMESPACES = (argparse.Namespace, SimpleNamespace, UserDict)


def module_name(name: str) -> str:
    """Return the name that a module has in every process. `multiprocessing` renames the script."""
    return name.replace("__mp_main__", "__main__")


def is_from_project(code: Any) -> bool:
    """Return True for a module, class or function of the script, or of a file that is not
    installed.
    """
    if type(code) is FunctionType:
        variables = code.__globals__
    else:
        module = (
            code if issubclass(type(code), ModuleType) else sys.modules.get(str(code.__module__))
        )
        variables = {} if module is None else object.__getattribute__(module, "__dict__")
    return _is_project_module(
        module_name(str(variables.get("__name__"))), variables.get("__file__")
    )


def is_from_local_class(code: Any) -> bool:
    """Return True for a class that a function of a program has defined, or for one of its methods.

    Its state may be in that function's variables, also if the program is installed.
    """
    is_function = type(code) is FunctionType
    if not is_function and not issubclass(type(code), type):
        return False
    _, is_local, name = code.__qualname__.rpartition("<locals>.")
    return bool(is_local) and not is_from_library(code) and ("." in name or not is_function)


def is_from_library(code: Any) -> bool:
    """Return True for a class or function of Python, PyTorch, a training framework or a tracker."""
    return _package_of(code) in LIBRARIES or _package_of(code) in _FRAMEWORKS


@functools.cache
def _is_project_module(name: str, path: str | None) -> bool:
    if name == "__main__":
        return True
    if path is None or name.partition(".")[0] in _FRAMEWORKS:
        return False
    return not (path.startswith(_STANDARD_FOLDER) or is_installed(name, path))


def is_open_class(kind: Any, libraries: frozenset[str] = LIBRARIES) -> bool:
    """Return True if a script may keep state in the attributes of an instance."""
    return issubclass(kind, _NAMESPACES) or not is_library_class(kind, libraries)


@functools.lru_cache(maxsize=4096)
def is_algorithm_class(kind: Any) -> bool:
    """Return True for a class from `_ALGORITHMS`, or a subclass."""
    return any(map(_is_defined_by_algorithm, kind.__mro__))


@functools.lru_cache(maxsize=4096)
def is_container_class(kind: Any) -> bool:
    """Return True for a class from `_CONTAINERS`, such as `UserList` or a sparse matrix."""
    return f"{kind.__module__}.".startswith(_CONTAINERS) and not is_open_class(kind)


@functools.lru_cache(maxsize=4096)
def belongs_to_process(kind: Any) -> bool:
    """Return True for the class of a lock, a logger, a progress bar or the like."""
    bases = (base for base in kind.__mro__ if base.__module__ != "contextlib" or base is kind)
    return any(is_module_of_process(base.__module__) for base in bases)


def is_module_of_process(module: str) -> bool:
    return any(f"{module}.".startswith(f"{name}.") for name in _OF_THE_PROCESS)


@functools.lru_cache(maxsize=4096)
def is_library_class(kind: Any, libraries: frozenset[str] = LIBRARIES) -> bool:
    """Return True if the class and all of its bases come from Python, PyTorch, a training framework
    or a tracker.
    """
    return all(_package_of(base) in libraries for base in kind.__mro__)


@functools.lru_cache(maxsize=4096)
def library_attributes(kind: type, libraries: frozenset[str] = LIBRARIES) -> frozenset[str]:
    """Return the attributes that the library classes among `kind` and its bases assign.

    The names are read from their bytecode, so this works for any version of a library.
    """
    bases = (
        base
        for base in kind.__mro__
        if _package_of(base) in libraries and not _is_defined_by_algorithm(base)
    )
    return frozenset().union(*(_assigned_by(base) for base in bases if base not in _NAMESPACES))


@functools.lru_cache(maxsize=4096)
def reassigned_by_model_library(kind: type) -> frozenset[str]:
    """Return the public attributes that a model library's code assigns outside `__init__`.

    Qwen2-VL, for example, keeps `rope_deltas` from one forward pass for the next.
    """
    bases = (base for base in kind.__mro__ if _package_of(base) in _MODEL_LIBRARIES)
    return frozenset(name for base in bases for name in reassigned_by(base) if name[0] != "_")


@functools.lru_cache(maxsize=4096)
def assigned_by_project(kind: type) -> frozenset[str]:
    """Return the attributes that the user's classes among `kind` and its bases assign."""
    return frozenset().union(*map(_assigned_by, filter(is_from_project, kind.__mro__)))


@functools.lru_cache(maxsize=4096)
def reassigned_by(kind: type) -> frozenset[str]:
    """Return the attributes that a class's own methods, other than `__init__`, assign."""
    methods = (
        member
        for name, member in vars(kind).items()
        if name != "__init__" and inspect.isfunction(member)
    )
    return frozenset().union(*map(_assigned_by_function, methods))


@functools.lru_cache(maxsize=4096)
def assigned_outside_fetches(kind: type) -> frozenset[str]:
    """Return the attributes that a dataset's methods reassign, but none that a loader may call."""
    members = {name: one for base in reversed(kind.__mro__) for name, one in vars(base).items()}
    getters = {name: one.fget if type(one) is property else one for name, one in members.items()}
    methods = {
        name: inspect.unwrap(one) for name, one in getters.items() if inspect.isfunction(one)
    }
    called = [name for name in methods if name.startswith("__") and name != "__init__"]
    for name in called:
        called += methods.keys() & set(names_in(methods[name].__code__)) - set(called)
    of_fetches = (_assigned_by_function(methods[name]) for name in called)
    return frozenset().union(*map(reassigned_by, kind.__mro__)).difference(*of_fetches)


@functools.lru_cache(maxsize=4096)
def names_in(code: CodeType) -> tuple[str, ...]:
    """Return the globals and attributes that some code mentions, also in its nested functions."""
    nested = (names_in(constant) for constant in code.co_consts if isinstance(constant, CodeType))
    return tuple(dict.fromkeys(itertools.chain(code.co_names, *nested)))


def assigned_in(package: str) -> set[str]:
    """Return the attributes that the functions of a package's loaded modules assign, on
    any object.
    """
    modules = [
        module for name, module in list(sys.modules.items()) if f"{name}.".startswith(f"{package}.")
    ]
    functions = {
        inspect.unwrap(value)
        for module in modules
        for value in vars(module).values()
        if inspect.isfunction(value)
    }
    own = (
        one
        for one in functions
        if inspect.isfunction(one) and str(one.__module__).startswith(package)
    )
    return {name for function in own for name in _stored_names(function.__code__)}


def _is_defined_by_algorithm(kind: type) -> bool:
    return f"{kind.__module__}.".startswith(_ALGORITHMS)


def _package_of(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


@functools.lru_cache(maxsize=1024)
def _assigned_by(kind: type) -> frozenset[str]:
    names: set[str] = set(inspect.get_annotations(kind))  # torch.nn.Module assigns its own by name
    for member in vars(kind).values():
        function = member.fset if isinstance(member, property) else member
        if inspect.isfunction(function):
            names |= _assigned_by_function(function)
    return frozenset(names)


def _assigned_by_function(function: FunctionType) -> set[str]:
    return _stored_names(getattr(inspect.unwrap(function), "__code__", function.__code__))


def _stored_names(code: CodeType) -> set[str]:
    """Return the attributes that some code assigns.

    The bytecode is read directly, because `dis` takes 0.1 s for a Trainer.
    """
    names, high = set(), 0
    raw = code.co_code
    for operation, argument in zip(raw[::2], raw[1::2], strict=True):
        if operation == _STORE_ATTR:
            names.add(code.co_names[high | argument])
        high = (high | argument) << 8 if operation == dis.EXTENDED_ARG else 0
    return names


_STORE_ATTR = dis.opmap["STORE_ATTR"]
