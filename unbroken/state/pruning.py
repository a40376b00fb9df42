"""Restore the reparametrization of `torch.nn.utils.prune`, which replaces `weight` by
`weight_orig`, `weight_mask` and a forward hook.

If a script prunes during training, its restart builds an unpruned model. `ModelState.restore` must
then prune the same modules before it can load their tensors.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torch import nn
from torch.nn.utils import prune


def match_pruning(
    modules: Mapping[str, nn.Module], parameters: Sequence[str], buffers: Iterable[str]
) -> None:
    """Add or remove pruning so that the modules have the stored tensors.

    Parameters keep their identity, as optimizers require.

    Args:
        modules: The live modules by name.
        parameters: Names of stored parameters that the script does not build, in the checkpoint's
            order.
        buffers: Likewise for buffers.
    """
    masked = {name.removesuffix("_mask") for name in buffers if name.endswith("_mask")}
    methods: Any = prune
    for name in parameters:
        path, _, attribute = name.removesuffix("_orig").rpartition(".")
        module = modules[path]
        if not name.endswith("_orig"):
            if any(hook._tensor_name == attribute for hook in _hooks(module)):
                methods.remove(module, attribute)
        elif name.removesuffix("_orig") in masked and module._parameters.get(attribute) is not None:
            methods.identity(module, attribute)


def apply_masks(modules: Iterable[nn.Module]) -> None:
    """Recompute each pruned tensor from its restored parameter and mask, as the next forward pass
    would.
    """
    for module in modules:
        for hook in _hooks(module):
            hook(module, None)


def _hooks(module: nn.Module) -> list[Any]:
    return [
        hook
        for hook in module._forward_pre_hooks.values()
        if isinstance(hook, prune.BasePruningMethod)
    ]
