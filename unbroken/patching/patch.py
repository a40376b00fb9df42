"""The one way to change another library's module, class or object (I36).

Each change is first declared as a row of `patching/table.py`, which users read:

    with Patch(declared.SKIPPED_STEP, optimizer, step=do_nothing):
        ...

A patch refuses an attribute that its row does not name, checks its target, and can be undone.
"""

from __future__ import annotations

import functools
import itertools
import os
import re
from collections.abc import Callable
from enum import Enum
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from unbroken.patching.phase import ProcessPhase

_ABSENT: Any = object()
_FUNCTION_TYPES = (FunctionType, MethodType, functools.partial)

_applied: dict[Patch, None] = {}
"""An ordered set."""

_left_out: set[Declaration] = set()
"""The rows that `leave_out` has turned off."""
_rows: dict[CodeType, Declaration] = {}
"""The row of each function that a patch has installed."""
_replaced: set[CodeType] = set()

_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep


class Feature(Enum):
    """A group of patches that are turned off together. Each value has a title and the switch."""

    WORKER = "Every worker", "Start the job without `unbroken run`, and do not import unbroken."
    FORK_SERVER = "The fork server", 'Pass `--preload ""`.'
    RECORD = "The launch record", "Set `UNBROKEN_LAUNCH_RECORD=off`."
    ATTACH = "Attaching", "Leave `--attach` out."
    LOOPS = "Loops without a trainer", "Pass `--no-loops`."
    RUN = "An open run", "Leave `--attach` out, and do not call unbroken from the program."
    RESIZE = "Another number of ranks", "Resume on as many ranks as the run began with."
    SKIP = (
        "Skipping bad steps",
        "Set neither `UNBROKEN_SKIP_BAD_STEPS` nor a rule in `UNBROKEN_ANOMALIES` that drops data. "
        "A run that has skipped a step keeps them.",
    )
    STANDBY = "Hot standbys", "Leave `--standby` out, and set `UNBROKEN_HEALTH_PREPARE_S=0`."
    POLICY = "The async and shadow policies", "Leave `--policy` out."
    OWN_LOOP = "`Run`", "Only a program that creates a `Run` gets these."
    COMMAND = "Single commands", "Only the command that is named applies these."

    def __init__(self, title: str, off: str) -> None:
        self.title = title
        self.off = off


class Declaration(NamedTuple):
    """One row of the table of patches and hooks.

    Attributes:
        feature: What it belongs to, and so what turns it off.
        targets: The replaced attributes, separated by spaces. `os.{stat,lstat}` stands for two, as
            in a shell. `<loader>.batch_sampler` is an attribute of one object, and not of its
            class. For a hook, these are the interfaces through which it is registered.
        purpose: What the job gains, as a sentence.
        phases: When it can be in place.
        is_permanent: It is never undone, except by `leave_out`.
        is_optional: A job keeps its snapshots if it has to run without this row's patches.
        registered_in: The modules that register a hook, below `unbroken`. Empty for a patch.
    """

    feature: Feature
    targets: str
    purpose: str
    phases: tuple[ProcessPhase, ...]
    is_permanent: bool = False
    registered_in: str = ""
    is_optional: bool = False

    def expanded_targets(self) -> list[str]:
        """Return each target by its full name."""
        return [name for pattern in self.targets.split() for name in _expand_braces(pattern)]


class Patch:
    """Replace attributes until `undo`.

    As a context manager, it undoes them at the end of the block.

    Afterwards the owner's `__dict__` is as before: an inherited attribute is inherited again. A
    scheduler's state depends on that.

    Args:
        declaration: The row of `patching/table.py` that names these attributes.
        owner: A module, a class or an instance.
        may_add: Allow attributes that the owner lacks.
        decorate: Gets each value, and returns what to install. It can put a meter around all
            that the patch adds to a call.
        **replacements: The new values, by name. A callable object that is no function needs a
            method `switch_off`, for the case that `undo` describes. Its attribute `handler`, if it
            has one, is the function that does its work.

    Raises:
        AttributeError: The owner lacks an attribute, as it may in another version of its library.
            Nothing is changed.
        ValueError: The row does not name an attribute.
    """

    def __init__(
        self,
        declaration: Declaration,
        owner: Any,
        /,
        *,
        may_add: Any = False,
        decorate: Any = None,
        **replacements: Any,
    ) -> None:
        declared = _attribute_names(declaration)
        if "*" not in declared and (undeclared := sorted(replacements.keys() - declared)):
            raise ValueError(
                f"{_name_of(owner)}.{undeclared[0]} is not declared: add it to its row in "
                "patching/table.py"
            )
        missing = [name for name in replacements if not may_add and not hasattr(owner, name)]
        if missing:
            raise AttributeError(f"{_name_of(owner)} has no {', '.join(missing)}")
        self._owner = owner
        self._declaration = declaration
        self._changes: dict[str, _Change] = {}
        if _left_out and declaration in _left_out:
            return
        for name, replacement in replacements.items():
            if callable(replacement) or isinstance(replacement, classmethod):
                _record_codes(declaration, replacement, getattr(owner, name, None))
            value, switch_off = replacement, getattr(replacement, "switch_off", None)
            if not declaration.is_permanent and isinstance(value, _FUNCTION_TYPES):
                value, switch_off = _with_switch(value, getattr(owner, name, value))
            if decorate is not None:
                value = decorate(value)
            self._changes[name] = _Change(vars(owner).get(name, _ABSENT), value, switch_off)
            _assign(owner, name, value)
        # The record would keep an instance alive, with its tensors.
        if isinstance(owner, type | ModuleType):
            _applied[self] = None

    @property
    def targets(self) -> list[str]:
        """The full names of the replaced attributes."""
        return [f"{_name_of(self._owner)}.{name}" for name in self._changes]

    def undo(self) -> None:
        """Put the earlier values back. Idempotent.

        If another library has wrapped one of our functions since, its wrapper stays. It still calls
        our function, which from now on only calls the function that it has replaced.
        """
        while self._changes:
            name, change = self._changes.popitem()
            present = vars(self._owner).get(name, change.installed)
            is_code = callable(change.installed) or hasattr(change.installed, "__get__")
            if present is change.installed or not is_code:
                _assign(self._owner, name, change.before)
            elif change.switch_off is not None:
                change.switch_off()
        _applied.pop(self, None)

    def __enter__(self) -> None:
        pass

    def __exit__(self, *error: object) -> None:
        self.undo()


class _Change(NamedTuple):
    before: Any
    installed: Any
    switch_off: Callable[[], None] | None


def applied_patches() -> list[Patch]:
    """Return the patches of modules and classes that are in force, oldest first."""
    return list(_applied)


def leave_out(declaration: Declaration) -> None:
    """Undo a row's patches of modules and classes. Its later patches change nothing."""
    _left_out.add(declaration)
    for patch in reversed(applied_patches()):
        if patch._declaration is declaration:
            patch.undo()


def row_of(code: CodeType) -> Declaration | None:
    """Return the row whose patch has installed this function, to tell whose error it raises."""
    return _rows.get(code)


def is_replaced(code: CodeType) -> bool:
    """Return True for another library's function that a patch has replaced."""
    return code in _replaced


def _record_codes(declaration: Declaration, replacement: Any, original: Any) -> None:
    """Remember both functions, so that `row_of` and `is_replaced` know them in a traceback."""
    theirs = _codes_of(original)
    own = [code for code in _codes_of(replacement) if code.co_filename.startswith(_PACKAGE)]
    # The last one is the hook itself. Those before it are decorators that many rows share.
    if hooks := [code for code in own if code not in theirs] or own:
        _rows[hooks[-1]] = declaration
    _replaced.update(theirs)


def _codes_of(function: Any) -> list[CodeType]:
    """Return the code of a callable and of all that it wraps, from the outermost."""
    codes = []
    while function is not None:
        if isinstance(function, functools.partial):
            function = function.func
        elif isinstance(function, MethodType | classmethod):
            function = function.__func__
        elif isinstance(function, FunctionType):
            codes.append(function.__code__)
            function = vars(function).get("__wrapped__")
        else:  # an object that stands in for a built-in function, or that function
            is_ours = hasattr(type(function), "switch_off")
            function = getattr(function, "handler", None) if is_ours else None
    return codes


def real_caller(frame: FrameType) -> FrameType:
    """Return `frame`, or the frame above if it only belongs to the switch around a replacement."""
    return frame.f_back if frame.f_globals is globals() and frame.f_back else frame


def _with_switch(
    replacement: Callable[..., Any], original: Callable[..., Any]
) -> tuple[Callable[..., Any], Callable[[], None]]:
    """Return a callable that calls `replacement`, and a function that makes it call `original`.

    The callable has the type of `replacement`: a class binds only a function, and torch's
    schedulers read `optimizer.step.__func__`.
    """
    if isinstance(replacement, functools.partial):
        # A partial can be changed in place. Without a wrapper, a deep copy of its owner gets copies
        # of its arguments. The attribute keeps Python from merging it into another partial.
        vars(replacement)["is_patch"] = True
        state = original, (), None, None  # the function, its arguments and keywords, and `__dict__`
        return replacement, functools.partial(replacement.__setstate__, state)  # type: ignore[attr-defined]

    is_method = isinstance(replacement, MethodType)
    target = replacement

    @functools.wraps(getattr(replacement, "__func__", replacement))
    def switch(*args: Any, **kwargs: Any) -> Any:
        try:
            return target(*args[is_method:], **kwargs)  # a method has its `self` already
        except BaseException as error:
            # Hide this frame.
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise

    def switch_off() -> None:
        nonlocal target
        target = original

    if isinstance(replacement, MethodType):
        return MethodType(switch, replacement.__self__), switch_off
    return switch, switch_off


@functools.cache
def _attribute_names(declaration: Declaration) -> frozenset[str]:
    return frozenset(target.rpartition(".")[2] for target in declaration.expanded_targets())


def _expand_braces(pattern: str) -> list[str]:
    choices = [part.split(",") for part in re.split("[{}]", pattern)]
    return ["".join(parts) for parts in itertools.product(*choices)]


def _assign(owner: Any, name: str, value: Any) -> None:
    """An instance's own `__setattr__` is bypassed, because it may register or forward the value."""
    if not isinstance(owner, type):
        vars(owner)[name] = value
        if value is _ABSENT:
            del vars(owner)[name]
    elif value is not _ABSENT:
        setattr(owner, name, value)
    elif name in vars(owner):
        delattr(owner, name)


def _name_of(owner: Any) -> str:
    if isinstance(owner, ModuleType):
        return owner.__name__
    kind = owner if isinstance(owner, type) else type(owner)
    return f"{kind.__module__}.{kind.__qualname__}"
