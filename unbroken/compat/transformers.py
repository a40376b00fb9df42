"""Give the Trainer of transformers 4.46 to 5.2 the hook for epochs and the `_tr_loss` of later
versions.

These versions train in one method, `_inner_training_loop`. It is compiled again from its source, so
that each version keeps its own arithmetic, and tracebacks keep their lines. Its loop over epochs
stays as it is, and runs unless the Trainer has the attribute `HOOK`.

With that attribute, the hook runs the epochs instead. For that, the loop's body is *split* at its
call of `on_epoch_begin` into two inner functions, `_begin_epoch` and `_rest_of_epoch`. The second
can start in the middle of an epoch, at any *group*: the batches that accumulate into one update.
"""

from __future__ import annotations

import ast
import copy
import functools
import inspect
from collections.abc import Callable, Iterable
from typing import Any

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch

HOOK = "_unbroken_epochs"
"""A function in this attribute runs all epochs. `_EPOCHS` shows its arguments."""

_METHOD = "_inner_training_loop"

_ATTRIBUTES = {"tr_loss": "_tr_loss", "total_batched_samples": "_total_batched_samples"}
"""The variables that a restart restores, and the attributes that replace them."""

_EPOCHS = f"""
def _begin_epoch(epoch):
    nonlocal epoch_dataloader, steps_in_epoch
def _rest_of_epoch(epoch, train_dataloader, _first_group, _first_batch):
    nonlocal epoch_dataloader
    epoch_dataloader = train_dataloader or epoch_dataloader
    resume_from_checkpoint, steps_trained_in_current_epoch = None, 0
epoch_dataloader = steps_in_epoch = None
if "{HOOK}" not in vars(self):
    pass
elif epochs_trained < num_train_epochs:
    self.{HOOK}(
        epoch=epochs_trained,
        num_update_steps_per_epoch=num_update_steps_per_epoch,
        resume_from_checkpoint=resume_from_checkpoint,
        steps_trained_in_current_epoch=steps_trained_in_current_epoch,
        begin_epoch=_begin_epoch,
        model=model,
        ignore_keys_for_eval=ignore_keys_for_eval,
        start_time=locals().get("start_time"),
        rest_of_epoch=_rest_of_epoch,
    )
"""
"""Replaces the loop over epochs.

`_epochs` completes this template. It appends the two halves of the loop's body to the two
functions, and puts the original loop in place of `pass`.
"""

# The Trainer's own resume counts an epoch's batches from 0 again, and so ends other updates than an
# uninterrupted epoch does.
_POSITION = "step, update_step = _first_batch - 1, _first_group - 1"


def split_epochs(kind: type) -> None:
    """Prepare a Trainer class and its bases.

    Leaves alone a newer version, and a loop that has no source or another shape. Idempotent.
    """
    if any(
        "_run_epoch" in vars(base) and base.__module__.startswith("transformers.")
        for base in kind.__mro__
    ):
        return
    for base in kind.__mro__:
        method = vars(base).get(_METHOD)
        if method is not None and not is_split(method) and (split := _split(method)) is not None:
            Patch(declared.TRAINER_ENTRY, base, **{_METHOD: split})


def is_split(method: Any) -> bool:
    """Return True for a result of `split_epochs`."""
    return "_rest_of_epoch" in getattr(getattr(method, "__code__", None), "co_varnames", ())


def _split(method: Any) -> Callable[..., Any] | None:
    if not inspect.isfunction(method) or method.__closure__:
        return None
    try:
        lines, first = inspect.getsourcelines(method.__code__)
        # The padding keeps the line numbers, and the `if` the indentation.
        function: Any = (
            ast.parse("\n" * (first - 2) + "if True:\n" + "".join(lines)).body[0].body[0]  # type: ignore[attr-defined]
        )
        loop = _only(
            node
            for node in function.body
            if isinstance(node, ast.For) and ast.unparse(node.target) == "epoch"
        )
        place = function.body.index(loop)
        outer = _assigned(function.body[:place])
        function.body[place : place + 1] = _epochs(loop, outer - _ATTRIBUTES.keys())
        function.decorator_list = []
        module = ast.fix_missing_locations(ast.Module([_ToAttributes().visit(function)], []))
        found: dict[str, Any] = {}
        exec(compile(module, method.__code__.co_filename, "exec"), method.__globals__, found)
    except (OSError, SyntaxError, ValueError):
        return None
    split: Callable[..., Any] = functools.update_wrapper(found[function.name], method)
    return split


def _epochs(loop: ast.For, outer: set[str]) -> list[ast.stmt]:
    """Fill in `_EPOCHS`. `outer` are the variables that keep their values between epochs."""
    body = copy.deepcopy(loop.body)
    hook = body.index(_only(node for node in body if "on_epoch_begin" in ast.unparse(node)))
    groups = _only(
        node
        for node in body
        if isinstance(node, ast.For) and "get_batch_samples" in ast.unparse(node)
    )
    assert isinstance(groups, ast.For)
    if (
        ast.unparse(groups.iter) != "range(total_updates)"
        or ast.unparse(body[-1]).split()[-1] != "break"
    ):
        raise ValueError("the loop has another shape")
    groups.iter = _code("range(_first_group, total_updates)", groups)[0].value
    body.insert(body.index(groups), _code(_POSITION, groups)[0])
    begin, rest, *others = statements = _code(_EPOCHS, loop)
    begin.body += body[:hook]
    # Extend the `nonlocal` statement, so that the method still sees what an epoch assigns.
    rest.body[0].names += sorted((_assigned(body[hook + 1 :]) & outer) - _assigned(rest.body))
    rest.body += body[hook + 1 : -1]  # without the last statement, whose `break` needs the loop
    others[-1].body = [loop]
    return statements


def _code(source: str, at: ast.AST) -> list[Any]:
    """Parse statements, and give them the line of `at`."""
    module = ast.parse(source)
    for node in ast.walk(module):
        ast.copy_location(node, at)
    return module.body


def _only(nodes: Iterable[ast.stmt]) -> Any:
    (node,) = nodes
    return node


def _assigned(statements: Iterable[ast.stmt]) -> set[str]:
    nodes = (node for statement in statements for node in ast.walk(statement))
    return {
        node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
    }


class _ToAttributes(ast.NodeTransformer):
    def visit_Name(self, node: ast.Name) -> ast.expr:
        if node.id not in _ATTRIBUTES:
            return node
        owner = ast.copy_location(ast.Name("self", ast.Load()), node)
        return ast.copy_location(ast.Attribute(owner, _ATTRIBUTES[node.id], node.ctx), node)

    def visit_AnnAssign(self, node: ast.AnnAssign) -> ast.AST:
        """An annotation would keep an inner function from assigning the variable."""
        self.generic_visit(node)
        return (
            node
            if node.value is None
            else ast.copy_location(ast.Assign([node.target], node.value), node)
        )
