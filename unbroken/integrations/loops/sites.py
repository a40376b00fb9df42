"""Find the training loops in a user's source code, and the other places that need a hook.

A *site* is a `for` or `while` statement that may be a training loop. It is one if it reaches both a
backward pass and an optimizer step, directly or through functions of the user's project:

    def train_epoch():
        for batch in loader:        # trains: it calls `backward` and `step` itself
            model(batch).backward()
            optimizer.step()

    for epoch in range(10):         # trains: it refers to `train_epoch`
        train_epoch()

The analysis has two stages. When a file is compiled, `Source` picks the sites, generously, because
the functions of other files are not known yet. When a site is first entered, `Site.is_training`
decides from all the files that have been imported by then.

Calls are resolved by name alone, and no code is run. So all ranks reach the same decision before
the first iteration, when the run must be opened, and a restart can skip iterations without
computing any.

The analysis also finds the following. `rewrite` inserts a hook for each but the last:

    Site.exits, Site.causes     the conditions that leave a loop, to tell a time limit from the end
    Site.assignments_of_loss    where a loop computes its loss, which the journal records
    Site.other_loss             the same, if the loss is not in a variable named `loss`
    Source.iterators            the statements such as `it = iter(loader)`, whose items are counted
    Source.digest               a hash of the file, by which a restart notices an edit
"""

from __future__ import annotations

import ast
import functools
import hashlib
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import CodeType, MappingProxyType
from typing import NamedTuple, cast

from unbroken.integrations.loops.liveness import Function, Liveness, Loop, Scope, assigned_names

_TRAINING_ACTIONS = frozenset({"backward", "step"})
"""What a loop must do to count as a training loop."""

# Guesses from names. For example, `scheduler.step()` and `env.step()` are no optimizer steps, and
# `trainer.train()` may train whereas `model.train()` only sets a mode.
_OPTIMIZER_NAME = re.compile(r"optim|(^|_)opts?($|_)", re.IGNORECASE)
_NOT_AN_OPTIMIZER = re.compile(r"sched|(^|_)lr($|_)|env|prof|ema($|_)", re.IGNORECASE)
_TRAINER_NAME = re.compile(r"train|runner|solver|agent|learner|engine|^self$", re.IGNORECASE)
_TRAINING_FUNCTION_NAME = re.compile(r"train|epoch|(^|_)fit($|_)", re.IGNORECASE)
_DRIVER_NAME = re.compile(r"main|train|(^|_)(fit|run|loop|learn)($|_)", re.IGNORECASE)
_COMPILER_DECORATOR = re.compile(r"jit|compile|script|vectorize")
_ADDS_HOOK = ("register_post_accumulate_grad_hook", "register_hook")
_MAY_ADD_HOOK = re.compile("|".join([*_ADDS_HOOK, "apply_optimizer_in_backward"]).encode())
_MAY_CALL_ITER = re.compile(rb"\biter\s*\(")
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda)

ENGINES = ("ignite.engine",)
"""Installed packages whose loops call a step function of the script. They always get hooks.

Their loops may be inside generators, which yield only if the script interrupts the engine.
"""

_ENGINE_FOLDERS = tuple(f"/{package.replace('.', '/')}" for package in ENGINES)


@dataclass
class CodeSummary:
    """What the text of one function or loop contains, without following its calls.

    Attributes:
        actions: Which of "backward" and "step" it does itself.
        names: The names that it reads, any of which may be a function. A method's name begins with
            a dot, as in ".train_step".
        callees: Those of `names` that it calls as `name(...)` or `self.name(...)`.
        sites: The sites that are nested in it.
        calls_train: Whether it calls a method `train` with arguments that `nn.Module.train` would
            not accept, as in `executor.train(model, loader)`.
    """

    actions: set[str] = field(default_factory=set)
    names: set[str] = field(default_factory=set)
    callees: set[str] = field(default_factory=set)
    sites: list[Site] = field(default_factory=list)
    calls_train: bool = False


Bindings = Mapping[str, Sequence[CodeSummary]]
"""Maps a name to the functions that it holds at run time, such as a callback in an attribute.

`indirect_loops` builds these for loops whose training cannot be seen from the names alone.
"""

_NO_BINDINGS: Bindings = MappingProxyType({})


class ExitCondition(NamedTuple):
    """One condition under which a loop is left.

    Attributes:
        condition: The expression.
        leaves_if: The value that leaves the loop: True for `if condition: break`, and False for
            `while condition`.
        is_at_end: The `if` is the last statement of the loop's body, so the iteration is complete
            when the condition is tested.
    """

    condition: ast.expr
    leaves_if: bool
    is_at_end: bool

    @property
    def flag(self) -> str:
        """The variable whose truth leaves the loop, as in `while not done`, or ""."""
        match self.condition, self.leaves_if:
            case (ast.UnaryOp(ast.Not(), tested), False) | (tested, True):
                return getattr(unconverted(tested), "id", "")
        return ""

    @property
    def is_converted(self) -> bool:
        """Whether the flag is read as in `done.item()`, so that it may be an all-reduced tensor."""
        return any(isinstance(node, ast.Call) for node in ast.walk(self.condition))


class Cause(NamedTuple):
    """A condition that can make a loop's stop variable, its `flag`, true.

    In `while not done:` with `done = step == last or is_late()` in its body, the flag is "done".
    It has two causes, whose conditions are `step == last` and `is_late()`.
    """

    flag: str
    condition: ast.expr


@dataclass(eq=False)
class Site:
    """A `for` or `while` statement that may be a training loop.

    Attributes:
        source: The file that contains the loop.
        scope: The function or module that contains the loop.
        node: The loop's syntax.
        key: The loop's name in snapshots, such as "train.py main 0" for the first site in `main`.
            It has no line number, so it survives edits of other lines.
        summary: What the loop's text contains.
        is_in_generator: Whether `scope` is a generator function.
        num_misses: How often the loop was entered and its variables were searched, in vain, for a
            callback that trains.
    """

    source: Source
    scope: Scope
    node: Loop
    key: str
    summary: CodeSummary
    is_in_generator: bool = False
    num_misses: int = 0

    @functools.cached_property
    def is_training(self) -> bool:
        """Whether the loop reaches a backward pass and an optimizer step.

        The result is cached. Read it only once the loop is entered, when the script's imports are
        done.
        """
        return self.may_train_now()

    def may_train_now(self) -> bool:
        """Like `is_training`, but not cached, so it may be called while imports are under way."""
        reaching = _names_that_reach(tuple(SOURCES.values()))
        own = self.summary
        return all(
            action in own.actions or not own.names.isdisjoint(reaching[action])
            for action in _TRAINING_ACTIONS
        )

    def trains_with(self, sources: Iterable[Source], bindings: Bindings = _NO_BINDINGS) -> bool:
        """Return True if the loop trains, when calls are resolved in these files and `bindings`."""
        return _trains(reached_by(self.summary, sources, bindings))

    @functools.cached_property
    def has_inner(self) -> bool:
        """Whether another training loop may run inside this one."""
        reached = list(reached_by(self.summary, SOURCES.values()))
        # Follow a call such as `executor.train(model, loader)`, or the batch loop in that method
        # would be missed, and a whole epoch would count as one step. `is_training` ignores such
        # calls, because it decides which loop opens the run, and a stored run needs the same loop.
        if any(summary.calls_train for summary in reached):
            reached += reached_by(CodeSummary(names={".train"}), SOURCES.values())
        inner = (site for summary in reached for site in summary.sites)
        # A generator's loop counts only for a loop that is in a generator too, as with
        # `yield from`. If a `for` statement reads the generator, `LoopRun.over` notices that.
        return any(
            site is not self
            and site.is_training
            and (self.is_in_generator or not site.is_in_generator)
            for site in inner
        )

    @functools.cached_property
    def exits(self) -> list[ExitCondition]:
        """The conditions that leave the loop, apart from constants such as `while True`.

        Each operand of `if a or b: break` and of `while a and b` is listed separately, because one
        may be a time limit and the other the last step.
        """
        loop = self.node
        found = (
            [
                ExitCondition(test, leaves_if=False, is_at_end=False)
                for test in _operands(loop.test, ast.And)
            ]
            if isinstance(loop, ast.While)
            else []
        )
        for statement in _exit_statements(loop):
            is_at_end = statement is loop.body[-1] and not statement.orelse
            found += [
                ExitCondition(test, leaves_if=True, is_at_end=is_at_end)
                for test in _operands(statement.test, ast.Or)
            ]
        return [one for one in found if not isinstance(one.condition, ast.Constant)]

    @functools.cached_property
    def causes(self) -> dict[tuple[int, int], Cause]:
        """The conditions that set this loop's stop variables, by their line and column.

        After `done = step == last or is_late()`, `if done: break` may be the end of the training,
        or a pause that the next launch continues from. So each operand gets a hook, which reports
        whether it was the true one.
        """
        found: dict[tuple[int, int], Cause] = {}
        for flag in {one.flag for one in self.exits} - {""}:
            conditions = [
                operand
                for statement in self._assignments_of(flag)
                for test in self._raising_tests(statement)
                for operand in alternatives(test)
                if not isinstance(operand, ast.Constant) and getattr(operand, "id", "") != flag
            ]
            # With a single condition, `pauses` can judge the flag from the source. A call is the
            # exception, because `done = should_stop()` may hide several conditions.
            if len(conditions) > 1 or any(isinstance(one, ast.Call) for one in conditions):
                found |= {(one.lineno, one.col_offset): Cause(flag, one) for one in conditions}
        return found

    @property
    def leaving_conditions(self) -> list[ast.expr]:
        """The conditions of `exits` and of `causes`."""
        return [one.condition for one in self.exits] + [
            one.condition for one in self.causes.values()
        ]

    def _raising_tests(self, assignment: ast.stmt) -> list[ast.expr]:
        """Return the assigned value, or for `flag = True` the condition of the `if` around it."""
        match assignment:
            case ast.Assign([ast.Name()], ast.Constant(True)):
                branches = (one for one in _statements(self.node) if isinstance(one, ast.If))
                return [one.test for one in branches if assignment in one.body]
            case ast.Assign([ast.Name()], value) | ast.AugAssign(ast.Name(), ast.BitOr(), value):
                return [value]
        return []

    @functools.cached_property
    def assignments_of_loss(self) -> list[ast.stmt]:
        """The statements in this loop that assign the variable `loss`."""
        return self._assignments_of("loss")

    @functools.cached_property
    def other_loss(self) -> dict[ast.stmt, str]:
        """In a loop that does not assign `loss`, each call of `backward` with its loss variable.

        It is empty if the calls have different variables, as in a GAN. The steps might then take
        turns with unrelated losses, which would look like spikes.
        """
        if self.assignments_of_loss:
            return {}
        found: dict[ast.stmt, str] = {}
        for statement in _statements(self.node):
            if isinstance(statement, ast.Expr) and (names := _backward_operands(statement.value)):
                found[statement] = next(filter(self._assignments_of, names), "")
        variables = set(found.values())
        return found if len(variables) == 1 and "" not in variables else {}

    def _assignments_of(self, name: str) -> list[ast.stmt]:
        return [
            statement
            for statement in _statements(self.node)
            if isinstance(statement, ast.Assign | ast.AugAssign | ast.AnnAssign)
            and statement.value is not None
            and name in assigned_names(_targets(statement))
        ]

    @property
    def iterable_call(self) -> ast.Call | None:
        """The call that makes a `for` statement's items, inside any `enumerate` and `tqdm`."""
        node = getattr(self.node, "iter", None)
        while isinstance(node, ast.Call) and last_name(node) in ("enumerate", "tqdm") and node.args:
            node = node.args[0]
        return node if isinstance(node, ast.Call) else None

    @property
    def place(self) -> str:
        """The file and line for messages, such as "train.py:42"."""
        return f"{os.path.basename(self.source.path)}:{self.node.lineno}"


class Source:
    """The analysis of one Python file: its functions and its sites.

    A package may have a thousand files, and a syntax tree takes far more memory than its text. So
    only a file with a site keeps its tree. Any other file is parsed again if its tree is needed.

    Attributes:
        functions: The summaries of the file's functions, by name. A method's name begins with a
            dot.
        sites: The loops that may turn out to train, by line. Only these loops are rewritten.
        iterators: The calls `iter(x)` whose result the script keeps, by line and column. The value
            is the name of the function in `hooks` that replaces the call.
        backward_hooks: A summary of each hook that the file adds to the backward pass.
        is_engine: Whether the file belongs to one of `ENGINES`.
    """

    def __init__(self, path: str, text: bytes) -> None:
        self.path = path
        self.text = text
        self.functions: dict[str, list[CodeSummary]] = defaultdict(list)
        self.sites: dict[int, Site] = {}
        self.is_engine = os.path.dirname(path).endswith(_ENGINE_FOLDERS)
        self._by_line: dict[int, CodeSummary] = {}
        self._summaries: dict[ast.AST, CodeSummary] = {}
        self._liveness: dict[Scope, Liveness] = {}
        calls = ast.walk(self._tree) if _MAY_ADD_HOOK.search(text) else ()
        self.backward_hooks = list(filter(None, map(_hook_of, calls)))
        self._imported = {
            (name.asname or name.name).partition(".")[0]
            for statement in _statements(self._tree, is_deep=True)
            if isinstance(statement, ast.Import | ast.ImportFrom)
            for name in statement.names
        }
        undecided = self._find_sites()
        self.iterators = {
            (call.lineno, call.col_offset): "iterator_in_generator" if scope in undecided else hook
            for scope in (self.interpreted_scopes if _MAY_CALL_ITER.search(text) else ())
            for call, hook in _kept_iterators(scope)
        }
        self._summaries = {}
        # Free the syntax tree, and the cached properties that refer to it.
        if not self.sites:
            for name in ("_tree", "_scopes", "interpreted_scopes"):
                vars(self).pop(name, None)

    @functools.cached_property
    def _tree(self) -> ast.Module:
        return ast.parse(self.text, self.path)

    @functools.cached_property
    def _scopes(self) -> list[tuple[Scope, ast.ClassDef | None]]:
        return list(_scopes(self._tree, None))

    @functools.cached_property
    def interpreted_scopes(self) -> list[Scope]:
        """The module, which comes first, and the functions that may safely be given hooks.

        This leaves out the functions that a compiler such as TorchScript may read, and generators
        without a site.
        """
        with_sites = {site.scope for site in self.sites.values()}
        return [
            scope
            for scope, _ in self._scopes
            if scope in with_sites or not (_is_compiled(scope) or self._is_generator(scope))
        ]

    @functools.cached_property
    def digest(self) -> str:
        """A hash of the file's syntax, for snapshots. Comments and layout do not change it."""
        tokens = "".join(map(_token, ast.walk(self._tree)))
        return hashlib.sha256(tokens.encode()).hexdigest()[:16]

    def liveness(self, scope: Scope) -> Liveness:
        """Return the analysis of live variables for one of this file's scopes. It is cached."""
        if scope not in self._liveness:
            self._liveness[scope] = Liveness(scope)
        return self._liveness[scope]

    def scope_of(self, code: CodeType) -> Scope | None:
        """Return the syntax of the function or module that a code object was compiled from.

        Returns None for code that has no scope of its own here, such as a lambda.
        """
        if code.co_name == "<module>":
            return self._tree
        return self._functions_by_line.get(code.co_firstlineno)

    @functools.cached_property
    def _functions_by_line(self) -> dict[int, Function]:
        return {_first_line(one): one for one, _ in self._scopes if isinstance(one, Function)}

    def summary_of(self, code: CodeType) -> CodeSummary | None:
        """Return the summary of the function that a code object was compiled from, or None."""
        return None if code.co_name == "<module>" else self._by_line.get(code.co_firstlineno)

    def _find_sites(self) -> set[Scope]:
        """Fill `functions` and `sites`. Return the generators that may just as well yield data."""
        for scope, owner in self._scopes:
            if isinstance(scope, Function):
                summary = self._by_line[_first_line(scope)] = self._summarise(scope)
                self.functions[f".{scope.name}" if owner else scope.name].append(summary)
        keys: Counter[str] = Counter()
        with_loops = [
            (scope, owner, self._is_generator(scope))
            for scope, owner in self._scopes
            if _loops(scope) and not _is_compiled(scope)
        ]
        for scope, owner, is_generator in with_loops:
            if not is_generator:
                self._add_sites(scope, owner, keys)
        # A site's key contains a running number. Snapshots store the keys, so the following kinds
        # of sites must stay numbered last.
        for scope, _, is_generator in with_loops:
            if is_generator or self.backward_hooks:
                self._add_indirect_sites(scope, keys, is_generator=is_generator)
        decided = {site.scope for site in self.sites.values()}
        for scope, owner, is_generator in with_loops:
            if is_generator and not _is_model(owner):
                self._add_sites_with_callbacks(cast(Function, scope), keys)
        return {site.scope for site in self.sites.values()} - decided

    def _is_generator(self, scope: Scope) -> bool:
        nodes = own_nodes(scope) if b"yield" in self.text else ()
        return any(isinstance(node, ast.Yield | ast.YieldFrom) for node in nodes)

    def _add_sites(self, scope: Scope, owner: ast.ClassDef | None, keys: Counter[str]) -> None:
        """Add a scope's loops that train, or that may train through another file's functions.

        `owner` is the class of a method. `keys` counts the sites that each key prefix has so far.
        """
        name = getattr(scope, "name", "")
        # The module itself, or a function such as `main` or `fit`, but not one such as
        # `train_step`.
        is_driver = not name or (bool(_DRIVER_NAME.search(name)) and "step" not in name)
        for node in _loops(scope):
            summary = self._summarise(node)
            reached = list(reached_by(summary, [self]))
            may_train = is_driver or any(
                _TRAINING_FUNCTION_NAME.search(called) for one in reached for called in one.names
            )
            if _trains(reached) or (may_train and not _is_model(owner)):
                self._add_site(scope, node, keys)

    def _add_indirect_sites(self, scope: Scope, keys: Counter[str], *, is_generator: bool) -> None:
        """Add a generator's training loops, and loops whose optimizer steps in a backward hook."""
        hooks = {".backward": self.backward_hooks}
        for node in _loops(scope):
            if node.lineno in self.sites:
                continue
            summary = self._summarise(node)
            if self.is_engine or _trains(reached_by(summary, [self], hooks)):
                self._add_site(scope, node, keys).is_in_generator = is_generator

    def _add_sites_with_callbacks(self, generator: Function, keys: Counter[str]) -> None:
        """Add a generator's loops that call an argument, or an attribute that is no method.

        Whether such a function trains shows only when the loop is entered. The method `__iter__`
        is left out, because it yields data.
        """
        arguments = {one.arg for one in ast.walk(generator.args) if isinstance(one, ast.arg)}
        for node in _loops(generator) if generator.name != "__iter__" else ():
            reached = reached_by(self._summaries[node], [self])
            unknown = {name for one in reached for name in one.callees} - self.functions.keys()
            has_callback = any(name in arguments or name.startswith(".") for name in unknown)
            if has_callback and node.lineno not in self.sites:
                self._add_site(generator, node, keys).is_in_generator = True

    def _add_site(self, scope: Scope, node: Loop, keys: Counter[str]) -> Site:
        """Create a site, and list it in the summaries of the functions and loops around it."""
        prefix = f"{os.path.basename(self.path)} {getattr(scope, 'name', '')}"
        site = Site(self, scope, node, f"{prefix} {keys[prefix]}", self._summaries[node])
        self.sites[node.lineno] = site
        keys[prefix] += 1
        for outer, around in self._summaries.items():
            if outer is not node and _contains(outer, node):
                around.sites.append(site)
        return site

    def _summarise(self, node: Function | Loop) -> CodeSummary:
        """Build the summary of a function or loop, and remember it in `_summaries`."""
        summary = self._summaries[node] = CodeSummary()
        for inner in ast.walk(node):
            if isinstance(inner, ast.Name) and isinstance(inner.ctx, ast.Load):
                summary.names.add(inner.id)
            elif isinstance(inner, ast.Call):
                summary.actions |= _actions_of(inner)
                summary.names |= self._called_methods(inner)
                summary.calls_train |= _is_own_train(inner)
                match inner.func:
                    case ast.Name(name):
                        summary.callees.add(name)
                    case ast.Attribute(ast.Name("self"), name):
                        summary.callees.add(f".{name}")
        return summary

    def _called_methods(self, call: ast.Call) -> set[str]:
        """Return the names under which the target of a call `receiver.name(...)` may be defined."""
        if not isinstance(call.func, ast.Attribute):
            return set()
        name, receiver = call.func.attr, last_name(call.func.value)
        # `engine.train_one_epoch()` is a plain function if `engine` is an imported module.
        if receiver in self._imported:
            return {name, f".{name}"}
        # `model.train()` and `scheduler.step()` must not be taken for the project's own methods
        # `train` and `step`, which may well train.
        sets_mode = name == "train" and not _TRAINER_NAME.search(receiver)
        is_other_step = name == "step" and bool(_NOT_AN_OPTIMIZER.search(receiver))
        return set() if sets_mode or is_other_step else {f".{name}"}


SOURCES: dict[str, Source] = {}
"""The analysis of each file of the project that this process has compiled, by path."""


def sources_with(pattern: str) -> list[Source]:
    """Return the files in `SOURCES` whose text matches a regular expression.

    Use it to narrow a search, so that the other files need not be parsed again.
    """
    return _sources_with(pattern, tuple(SOURCES.values()))


@functools.lru_cache(maxsize=1024)
def _sources_with(pattern: str, sources: tuple[Source, ...]) -> list[Source]:
    """Search these files, and cache the result. A newly compiled file changes the cache key.

    The module `pauses` searches for the same variable and function names thousands of times.
    """
    search = re.compile(pattern.encode()).search
    return [source for source in sources if search(source.text)]


def has_training_site() -> bool:
    """Return True if a file that has been compiled so far has a training loop."""
    return any(
        site.may_train_now() for source in SOURCES.values() for site in source.sites.values()
    )


def steps_in_backward() -> bool:
    """Return True if the project adds a hook to the backward pass that steps an optimizer."""
    sources = SOURCES.values()
    hooks = (hook for source in sources for hook in source.backward_hooks)
    return any("step" in one.actions for hook in hooks for one in reached_by(hook, sources))


def own_nodes(scope: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes of a scope in source order, without entering nested functions and classes."""
    for child in ast.iter_child_nodes(scope):
        yield child
        if not isinstance(child, _DEFINITIONS):
            yield from own_nodes(child)


def _statements(node: ast.AST, *, is_deep: bool = False) -> Iterator[ast.AST]:
    """Like `own_nodes`, but faster, because it leaves out the expressions.

    With `is_deep`, it also enters nested functions and classes.
    """
    for block in ("body", "handlers", "cases", "orelse", "finalbody"):
        for child in getattr(node, block, ()):
            yield child
            has_block = hasattr(child, "body") or type(child) is ast.Match
            if has_block and (is_deep or not isinstance(child, _DEFINITIONS)):
                yield from _statements(child, is_deep=is_deep)


def _loops(scope: Scope) -> list[Loop]:
    return [node for node in _statements(scope) if isinstance(node, ast.For | ast.While)]


def last_name(node: ast.AST) -> str:
    """Return the last identifier of an expression: "b" for `a.b`, `b[0]` and `b()`, or else ""."""
    while isinstance(node, ast.Subscript | ast.Call):
        node = node.value if isinstance(node, ast.Subscript) else node.func
    return node.attr if isinstance(node, ast.Attribute) else getattr(node, "id", "")


def unconverted(node: ast.expr) -> ast.expr:
    """Strip the conversions that keep a truth value: return `x` for `tensor([int(x)]).item() > 0`.

    A script wraps its stop flag in this way to all-reduce it. Other expressions are returned as is.
    """
    match node:
        case (
            ast.Call(ast.Name("bool" | "int" | "float") | ast.Attribute(attr="tensor"), [inner])
            | ast.Call(ast.Attribute(inner, "item" | "to" | "cuda"))
            | ast.List([inner])
        ):
            return unconverted(inner)
        case ast.Compare(ast.Call() as inner, [ast.Gt() | ast.NotEq()], [ast.Constant(0)]):
            return node if unconverted(inner) is inner else unconverted(inner)
    return node


def alternatives(test: ast.expr) -> list[ast.expr]:
    """Return the conditions of which one is true if `test` is: a and b for `int(a or b)`."""
    operands = _operands(unconverted(test), ast.Or)
    return [leaf for one in operands for leaf in alternatives(one)] if operands[1:] else operands


def _operands(test: ast.expr, operator: type[ast.boolop]) -> list[ast.expr]:
    """Split `a or b` or `a and b`, as `operator` says. Any other test is a single operand."""
    return test.values if isinstance(test, ast.BoolOp) and isinstance(test.op, operator) else [test]


def _exit_statements(node: ast.AST) -> Iterator[ast.If]:
    """Yield the `if` statements that leave a loop. Those of nested loops are not included."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.If) and _is_exit(child):
            yield child
        if isinstance(child, ast.If | ast.With | ast.Try):
            yield from _exit_statements(child)


def _is_exit(statement: ast.stmt) -> bool:
    """Return True for an `if` whose body ends in `break`, `return` or a call such as `sys.exit`."""
    if not isinstance(statement, ast.If):
        return False
    last = statement.body[-1]
    return isinstance(last, ast.Break | ast.Return) or (
        isinstance(last, ast.Expr) and last_name(last.value) == "exit"
    )


def _backward_operands(node: ast.expr) -> list[str]:
    """Return the variables that may be the loss, if `node` is a call of `backward`.

    The forms are `x.backward()`, `scaler.scale(x).backward()` and `engine.backward(x)`.
    """
    match node:
        case ast.Call(func=ast.Attribute(attr="backward", value=receiver), args=arguments):
            operands = [receiver, *arguments[:1]]
            if isinstance(receiver, ast.Call) and last_name(receiver) == "scale":
                operands = receiver.args[:1]
            return [one.id for one in operands if isinstance(one, ast.Name)]
    return []


def _actions_of(call: ast.Call) -> frozenset[str]:
    """Return which of "backward" and "step" a call does, judged by its names."""
    name = last_name(call.func)
    # Programs on Megatron-Core call its pipeline schedule `forward_backward_func`.
    if name in ("backward", "forward_backward_func"):
        return frozenset({"backward"})
    if (
        name == "step"
        and isinstance(call.func, ast.Attribute)
        and not _NOT_AN_OPTIMIZER.search(last_name(call.func.value))
    ):
        return frozenset({name})
    # Calls that do both: `train_batch` of DeepSpeed's pipeline engine, and a library's helper that
    # is given the optimizer, such as timm's `loss_scaler(loss, optimizer)`.
    arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
    is_helper = name.endswith("scaler") or name.startswith("train")
    if name == "train_batch" or (
        is_helper and any(_OPTIMIZER_NAME.search(last_name(argument)) for argument in arguments)
    ):
        return _TRAINING_ACTIONS
    return frozenset()


def _is_own_train(call: ast.Call) -> bool:
    """Return True for a call of `train` that cannot be `nn.Module.train(mode)`."""
    has_other_keyword = any(keyword.arg != "mode" for keyword in call.keywords)
    return last_name(call.func) == "train" and (len(call.args) > 1 or has_other_keyword)


def _hook_of(node: ast.AST) -> CodeSummary | None:
    """Return a summary of the hook, if `node` is a call that adds one to the backward pass."""
    if not isinstance(node, ast.Call):
        return None
    name = last_name(node.func)
    if name.endswith("apply_optimizer_in_backward"):
        return CodeSummary(actions={"step"})
    if name not in _ADDS_HOOK:
        return None
    summary = CodeSummary()
    for part in (part for argument in node.args for part in ast.walk(argument)):
        if isinstance(part, ast.Call):
            summary.actions |= _actions_of(part)
        elif isinstance(part, ast.Name | ast.Attribute):
            summary.names |= {last_name(part), f".{last_name(part)}"}
    return summary


def _trains(summaries: Iterable[CodeSummary]) -> bool:
    """Return True if these pieces of code together do a backward pass and an optimizer step."""
    return _TRAINING_ACTIONS.issubset(action for summary in summaries for action in summary.actions)


def reached_by(
    start: CodeSummary, sources: Iterable[Source], bindings: Bindings = _NO_BINDINGS
) -> Iterator[CodeSummary]:
    """Yield `start`, and the summary of each function that it may call, directly or not."""
    functions = _functions_of(tuple(sources))
    todo = [start]
    seen = set[str]()
    for summary in todo:
        yield summary
        names = summary.names - seen
        seen |= names
        todo += [found for name in names for found in functions.get(name, ())]
        todo += [found for name in names & bindings.keys() for found in bindings[name]]


@functools.lru_cache(maxsize=2)
def _functions_of(sources: tuple[Source, ...]) -> dict[str, list[CodeSummary]]:
    """Return the functions of all these files by name.

    It is cached, because each loop of a large package looks up thousands of names in hundreds of
    files.
    """
    functions: dict[str, list[CodeSummary]] = defaultdict(list)
    for source in sources:
        for name, summaries in source.functions.items():
            functions[name] += summaries
    return functions


@functools.lru_cache(maxsize=1)
def _names_that_reach(sources: tuple[Source, ...]) -> dict[str, set[str]]:
    """Return, for "backward" and for "step", the names of the functions that may lead to it."""
    callers: dict[str, list[str]] = defaultdict(list)
    found: dict[str, set[str]] = {action: set() for action in _TRAINING_ACTIONS}
    for name, summaries in _functions_of(sources).items():
        for summary in summaries:
            for called in summary.names:
                callers[called].append(name)
            for action in summary.actions:
                found[action].add(name)
    # Add the callers of those functions, then their callers, and so on.
    for names in found.values():
        todo = list(names)
        for name in todo:
            todo += set(callers[name]) - names
            names.update(callers[name])
    return found


def _scopes(
    node: ast.AST, owner: ast.ClassDef | None
) -> Iterator[tuple[Scope, ast.ClassDef | None]]:
    """Yield the module and each function, with the class that it is a method of."""
    if isinstance(node, ast.Module | ast.FunctionDef):
        yield node, owner
    for child in _statements(node):
        if isinstance(child, ast.FunctionDef | ast.ClassDef):
            yield from _scopes(child, node if isinstance(node, ast.ClassDef) else None)


def _is_model(owner: ast.ClassDef | None) -> bool:
    """Return True for a class with a method `forward`.

    A hook would break the graph of torch.compile, so its loops get none unless they surely train.
    """
    members = () if owner is None else owner.body
    return any(getattr(member, "name", "") == "forward" for member in members)


def _is_compiled(scope: Scope) -> bool:
    """Return True for a function that a compiler may read, such as `forward` or one with `@jit`."""
    if isinstance(scope, ast.Module):
        return False
    return scope.name == "forward" or any(
        _COMPILER_DECORATOR.search(ast.unparse(decorator)) for decorator in scope.decorator_list
    )


def _first_line(function: Function) -> int:
    """Return the function's `co_firstlineno`, which is the line of its first decorator, if any."""
    return min([function.lineno, *(one.lineno for one in function.decorator_list)])


def _kept_iterators(scope: Scope) -> Iterator[tuple[ast.expr, str]]:
    """Yield each call of `iter` whose result a scope keeps or returns, and the name of its hook.

    The name is that of a function in `hooks`, which may wrap the iterator to count its items.
    """
    for node in own_nodes(scope):
        match node:
            case ast.Assign(value=value):
                values, hook = [value], "iterator"
            # Megatron's wrapper keeps its argument.
            case ast.Call(args=values) if last_name(node.func) == "RerunDataIterator":
                hook = "iterator"
            # `return iter(a)` in a method `__iter__` gets no hook. Its result goes to the `iter`
            # call or the `for` statement that has invoked the method, and is counted there.
            case ast.Return(ast.expr() as value) | ast.AnnAssign(value=ast.expr() as value) if (
                getattr(scope, "name", "") != "__iter__"
            ):
                values, hook = [value], "iterator_in_setup"
            case _:
                continue
        for value in values:
            yield from ((call, hook) for call in _possible_values(value) if _is_iter_call(call))


def _targets(statement: ast.Assign | ast.AugAssign | ast.AnnAssign) -> list[ast.expr]:
    return statement.targets if isinstance(statement, ast.Assign) else [statement.target]


def _possible_values(node: ast.expr) -> list[ast.expr]:
    """Return the expressions that may become the value of `a if b else c`, `a or b` or `a, b`."""
    match node:
        case ast.IfExp(body=body, orelse=orelse):
            return _possible_values(body) + _possible_values(orelse)
        case ast.BoolOp(values=parts) | ast.Tuple(elts=parts):
            return [found for part in parts for found in _possible_values(part)]
    return [node]


def _is_iter_call(node: ast.expr) -> bool:
    """Return True for `iter(x)` with exactly one argument."""
    if not isinstance(node, ast.Call) or getattr(node.func, "id", "") != "iter":
        return False
    return len(node.args) == 1 and not node.keywords and not isinstance(node.args[0], ast.Starred)


def _contains(outer: ast.AST, inner: ast.stmt) -> bool:
    """Return True if the statement `inner` begins within the lines of `outer`."""
    return isinstance(outer, ast.stmt) and outer.lineno <= inner.lineno <= (outer.end_lineno or 0)


def _token(node: ast.AST) -> str:
    """Return one node's contribution to `Source.digest`. Stored digests depend on this format."""
    return repr(
        [
            type(node).__name__,
            *(
                value
                for _, value in ast.iter_fields(node)
                if isinstance(value, str | bytes | int | float)
            ),
        ]
    )
