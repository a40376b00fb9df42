"""Import Lightning under the name that the script uses, `lightning` or `pytorch_lightning`."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from typing import TYPE_CHECKING

from unbroken.integrations.versions import require

__all__ = ["PACKAGE", "UNTESTED", "Callback", "set_sampler_epoch"]

UNTESTED = (3,)
"""The first version that is not tested."""


def _uses_standalone_package() -> bool:
    """Return True for `pytorch_lightning`.

    The callback works with a Trainer of either package, but only one needs to be installed.
    """
    if "lightning" in sys.modules or find_spec("pytorch_lightning") is None:
        return False
    return "pytorch_lightning" in sys.modules or find_spec("lightning") is None


PACKAGE = "pytorch-lightning" if _uses_standalone_package() else "lightning"

require(PACKAGE, UNTESTED, extra="lightning")

if not TYPE_CHECKING and PACKAGE == "pytorch-lightning":
    from lightning_fabric.utilities.data import _set_sampler_epoch as set_sampler_epoch
    from pytorch_lightning import Callback
else:
    from lightning.fabric.utilities.data import _set_sampler_epoch as set_sampler_epoch
    from lightning.pytorch import Callback
