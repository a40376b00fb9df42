"""unbroken: training that cannot be broken, with proof.

Names are loaded when first used, so importing costs nothing.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

# Pip refuses to install it there, but a checkout may be on PYTHONPATH.
if sys.version_info < (3, 10):  # noqa: UP036
    sys.exit(
        f"unbroken: Python {sys.version.split()[0]} is running, but unbroken needs Python 3.10 or "
        "newer"
    )

if TYPE_CHECKING:
    from unbroken.checkpoint.archive import import_checkpoint as import_checkpoint
    from unbroken.checkpoint.archive import open as open
    from unbroken.checkpoint.store import Store as Store
    from unbroken.core.errors import AnomalyWarning as AnomalyWarning
    from unbroken.core.errors import CheckFailed as CheckFailed
    from unbroken.core.errors import CheckpointWarning as CheckpointWarning
    from unbroken.core.errors import Damaged as Damaged
    from unbroken.core.errors import EnvironmentChanged as EnvironmentChanged
    from unbroken.core.errors import Fenced as Fenced
    from unbroken.core.errors import ForeignFolder as ForeignFolder
    from unbroken.core.errors import GaveUp as GaveUp
    from unbroken.core.errors import LayoutMismatch as LayoutMismatch
    from unbroken.core.errors import MissingExtra as MissingExtra
    from unbroken.core.errors import NewerFormat as NewerFormat
    from unbroken.core.errors import NoCheckpoint as NoCheckpoint
    from unbroken.core.errors import Permanent as Permanent
    from unbroken.core.errors import Refused as Refused
    from unbroken.core.errors import SaveFailed as SaveFailed
    from unbroken.core.errors import SaveWarning as SaveWarning
    from unbroken.core.errors import StepLost as StepLost
    from unbroken.core.errors import StoreError as StoreError
    from unbroken.core.errors import Transient as Transient
    from unbroken.core.errors import UnbrokenError as UnbrokenError
    from unbroken.integrations.follow import follow as follow
    from unbroken.training.anomalies import Anomalies as Anomalies
    from unbroken.training.anomalies import Spike as Spike
    from unbroken.training.run_loop.data.loader import Batches as Batches
    from unbroken.training.run_loop.data.loader import Sampler as Sampler
    from unbroken.training.run_loop.data.loader import keyed as keyed
    from unbroken.training.run_loop.data.stripes import Stripes as Stripes
    from unbroken.training.run_loop.run import Run as Run

__version__ = "0.6.0"

_HOME = {
    "Run": "unbroken.training.run_loop.run",
    "follow": "unbroken.integrations.follow",
    "Batches": "unbroken.training.run_loop.data.loader",
    "Sampler": "unbroken.training.run_loop.data.loader",
    "keyed": "unbroken.training.run_loop.data.loader",
    "Stripes": "unbroken.training.run_loop.data.stripes",
    "Anomalies": "unbroken.training.anomalies",
    "Spike": "unbroken.training.anomalies",
    "Store": "unbroken.checkpoint.store",
    "open": "unbroken.checkpoint.archive",
    "import_checkpoint": "unbroken.checkpoint.archive",
} | dict.fromkeys(
    (
        "UnbrokenError",
        "CheckFailed",
        "Damaged",
        "NoCheckpoint",
        "Refused",
        "Fenced",
        "NewerFormat",
        "ForeignFolder",
        "LayoutMismatch",
        "GaveUp",
        "SaveFailed",
        "StoreError",
        "Permanent",
        "Transient",
        "MissingExtra",
        "StepLost",
        "SaveWarning",
        "AnomalyWarning",
        "EnvironmentChanged",
        "CheckpointWarning",
    ),
    "unbroken.core.errors",
)

__all__ = sorted(_HOME)  # noqa: PLE0605  (the table above is the one list of public names)


def __getattr__(name: str) -> Any:
    from importlib import import_module

    if name not in _HOME:
        raise AttributeError(f"module 'unbroken' has no attribute {name!r}")
    if _HOME[name].startswith(("unbroken.training", "unbroken.data", "unbroken.integrations")):
        import_module("unbroken.core.interpreter.floors").require_torch()
    return getattr(import_module(_HOME[name]), name)


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
