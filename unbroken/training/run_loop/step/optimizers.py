"""Step the run's optimizers and scaler, and guard against a loop that steps them at the
wrong time.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch

from unbroken.state.finite import fault_of
from unbroken.state.optimizer_state import members
from unbroken.state.sharded import local
from unbroken.state.training_state import TrainingState
from unbroken.training.run_loop.step.clipping import Clipper


class Allowed(enum.Enum):
    """When `optimizer.step()` may be called."""

    NEVER = enum.auto()
    WITH_CLOSURE = enum.auto()
    """Before the gradients are reduced, only a step with a closure is allowed, as for LBFGS."""
    ALWAYS = enum.auto()


class Optimizers:
    """Steps the optimizers, at a cost of two Python calls each.

    A step with a non-finite clip norm is an anomaly. With `reads_norm`, the norm is read at once.
    Otherwise it is kept in `unread` and read with the next step's losses, which saves a wait for
    the device.
    """

    def __init__(self, state: TrainingState, *, reads_norm: bool) -> None:
        self._state = state
        self.parameters = list(state.parameters().values())
        self._ran = {id(o): False for o in state.parts.optimizers.values()}
        # The hooks hold this list and `_ran` instead of `self`: an optimizer may outlive the run.
        self._allowed: list[Allowed] = [Allowed.NEVER]
        self._undone: list[Callable[[], None]] = []
        self.reads_norm = reads_norm
        self.unread: torch.Tensor | None = None
        self.clipper = Clipper()
        for optimizer in state.parts.optimizers.values():
            self._undone += [
                hook.remove for hook in _step_hooks(optimizer, self._allowed, self._ran)
            ]
        self.touched_rows: dict[int, torch.Tensor | None] = {}
        """By id of a sparse parameter: non-zero for the rows that some unit had a gradient for."""
        every = [
            member
            for optimizer in state.parts.optimizers.values()
            for member in members(optimizer).values()
        ]
        self._sparse = [
            member
            for member in every
            if any("Sparse" in base.__name__ for base in type(member).__mro__)
        ]
        self._undone += [
            member.register_step_pre_hook(partial(_sparsify, self.touched_rows)).remove
            for member in self._sparse
        ]

    def sparse_parameters(self) -> list[torch.Tensor]:
        """Return the parameters whose optimizer needs sparse gradients, as SparseAdam does.

        All others get dense ones.
        """
        return [
            p
            for optimizer in self._sparse
            for group in optimizer.param_groups
            for p in group["params"]
        ]

    def close(self) -> None:
        """Remove our hooks from the optimizers. Idempotent."""
        while self._undone:
            self._undone.pop()()

    def allow_step(self, allowed: Allowed) -> None:
        """Allow or forbid the loop to call `optimizer.step()` itself."""
        if self._allowed[0] is Allowed.NEVER:
            self._forget_ran()
        self._allowed[0] = allowed

    @property
    def have_run(self) -> bool:
        """False if the run has a GradScaler, and no optimizer has stepped in `with run.update()`.

        Without a scaler, the update always counts as applied.
        """
        return self._state.parts.scaler is None or any(self._ran.values())

    def run(
        self, clip_grad_norm: float | None, *, check_norm: bool, careful: bool
    ) -> tuple[bool, str]:
        """Unscale and clip the gradients, and step the optimizers.

        Returns whether they ran, and the anomaly that prevented it or "". A GradScaler overflow is
        not an anomaly, and with a scaler the two checks are left out.

        Args:
            check_norm: Treat a non-finite clip norm as an anomaly.
            careful: Scan every gradient for non-finite values, and read the norm at once.
        """
        scaler, optimizers = self._state.parts.scaler, list(self._state.parts.optimizers.values())
        if scaler is not None:
            optimizers = [o for o in optimizers if _has_gradient(o)]  # a scaler refuses the others
            for optimizer in optimizers:
                scaler.unscale_(optimizer)
            if (
                clip_grad_norm is not None
                and len(optimizers) > 1
                and any(_has_overflown(scaler, o) for o in optimizers)
            ):
                # Clipping uses one norm of all gradients, which would carry the overflow of one
                # optimizer to the others. All of them therefore skip the step.
                scaler.update()
                return False, ""
        if clip_grad_norm is not None:
            norm = self.clipper.clip(self.parameters, clip_grad_norm)
        if scaler is None:
            reason = self._bad_gradient() if careful else ""
            if not reason and check_norm and clip_grad_norm is not None:
                reason = self._bad_norm(norm, careful)
            if reason:
                return False, reason
        self._forget_ran()
        self._allowed[0] = Allowed.ALWAYS
        for optimizer in optimizers:
            if scaler is not None:
                scaler.step(optimizer)
            else:
                optimizer.step()
        self._allowed[0] = Allowed.NEVER
        if scaler is None or not optimizers:
            return True, ""
        applied = any(self._ran[id(o)] and not _skipped_inside(scaler, o) for o in optimizers)
        scaler.update()
        return applied, ""

    def show_scaler(self) -> None:
        """Update the GradScaler for a step skipped because of a non-finite loss, so that its scale
        reacts to every overflow.
        """
        scaler = self._state.parts.scaler
        optimizers = [o for o in self._state.parts.optimizers.values() if _has_gradient(o)]
        for optimizer in optimizers:
            scaler.unscale_(optimizer)
        if optimizers:
            scaler.update()

    def _forget_ran(self) -> None:
        for key in self._ran:
            self._ran[key] = False

    def _bad_gradient(self) -> str:
        return self.clipper.agree(next(self._bad_gradients(), ""))

    def _bad_gradients(self) -> Iterator[str]:
        for name, parameter in self._state.parameters().items():
            found = fault_of(local(parameter.grad)) if parameter.grad is not None else ""
            if found:
                yield f"the gradient of {name} holds {found}"

    def _bad_norm(self, norm: torch.Tensor, careful: bool) -> str:
        if not (self.reads_norm or careful):
            self.unread = norm.detach()
            return ""
        return "" if bool(norm.isfinite()) else f"the norm of the gradient is {float(norm)}"


def _step_hooks(
    optimizer: torch.optim.Optimizer, allowed: list[Allowed], ran: dict[int, bool]
) -> list[Any]:
    def before(_: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> None:
        if allowed[0] is Allowed.NEVER:
            raise RuntimeError(
                "optimizer.step() was called by the loop: call run.step() instead, which steps "
                "the optimizers of Run, or step them yourself inside `with run.update() as "
                "update:`"
            )
        # The first positional argument is the optimizer, so a closure is the second.
        has_closure = (
            named.get("closure") or (arguments[1] if len(arguments) > 1 else None)
        ) is not None
        if allowed[0] is Allowed.WITH_CLOSURE and not has_closure:
            raise RuntimeError(
                "optimizer.step() before update.reduce(): the gradients are those of this rank's "
                "units only"
            )

    def after(*_: Any) -> None:
        ran[id(optimizer)] = True

    # A wrapper that skips Optimizer.__init__ runs no hooks, so the optimizers inside it report too.
    hooked = [
        member
        for member in members(optimizer).values()
        if hasattr(member, "_optimizer_step_post_hooks")
    ]
    return [member.register_step_pre_hook(before) for member in hooked[:1]] + [
        member.register_step_post_hook(after) for member in hooked
    ]


def _sparsify(
    touched_rows: dict[int, torch.Tensor | None], optimizer: torch.optim.Optimizer, *_: Any
) -> None:
    """Make the reduced gradients sparse again.

    A row that was used counts even if its gradient is zero.
    """
    for parameter in (p for group in optimizer.param_groups for p in group["params"]):
        touched = touched_rows.get(id(parameter))
        if touched is not None and parameter.grad is not None and not parameter.grad.is_sparse:
            rows = touched.nonzero().T
            parameter.grad = torch.sparse_coo_tensor(
                rows, parameter.grad[rows[0]], parameter.shape, check_invariants=False
            )


def _has_gradient(optimizer: torch.optim.Optimizer) -> bool:
    return any(p.grad is not None for group in optimizer.param_groups for p in group["params"])


def _skipped_inside(scaler: Any, optimizer: torch.optim.Optimizer) -> bool:
    """Return True if a fused optimizer skipped its update because of an overflow.

    Its `step` is called either way.
    """
    return getattr(optimizer, "_step_supports_amp_scaling", False) and _has_overflown(
        scaler, optimizer
    )


def _has_overflown(scaler: Any, optimizer: torch.optim.Optimizer) -> bool:
    return any(bool(found) for found in scaler._found_inf_per_device(optimizer).values())
