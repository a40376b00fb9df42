"""Helpers for saving an optimizer that the loop itself has built.

    for epoch in range(10):
        if epoch == 3:                                     # unfreeze the backbone
            optimizer = torch.optim.AdamW(model.parameters())

A restart in epoch 5 skips that line. So `saving` stores the optimizer's attributes with each rank's
variables, and `restoring` creates it from them, as unpickling would. Its parameters are the
set-up's, and are stored as references.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from unbroken.state import tensors


def attributes_of(optimizer: Any, *, with_state: bool) -> dict[str, Any] | None:
    """Return what makes up an optimizer, or None for a wrapper, a sharded one or one with hooks."""
    found = dict(vars(optimizer))
    found.pop("step", None)  # a scheduler's wrapper, which only counts the calls
    hooks = [found.pop(name) for name in list(found) if name.endswith("_hooks")]
    if any(hooks) or not found.keys() >= {"defaults", "param_groups", "state"}:
        return None
    parameters = (one for group in found["param_groups"] for one in group["params"])
    if not all(map(tensors.is_plain, parameters)):
        return None
    return found if with_state else found | {"state": defaultdict(dict)}
