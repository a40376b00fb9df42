"""JAX support. It does not need torch.

`unbroken.Store` accepts pytrees by itself. This package adds `follow`, which makes a training loop
resumable and certifiable.
"""

from __future__ import annotations

from unbroken.core.errors import MissingExtra

try:
    import jax as _jax  # noqa: F401
except ModuleNotFoundError as error:
    raise MissingExtra("jax", "jax") from error

from unbroken.integrations.jax.loop import FollowedRun, follow

__all__ = ["FollowedRun", "follow"]
