"""Describe the parts of a JAX pytree as pieces.

Imports neither JAX nor torch, so that Orbax checkpoints convert without them.

Arrays are ordinary tensors. What a torch dtype cannot express is recorded in the piece's `kind`.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np

from unbroken.core.codec.items import ITEM_BYTES
from unbroken.core.journal.records import Piece

MARKER = "/#jax"
"""A recorded piece that marks a checkpoint as a pytree and describes its environment.

No dict key has this token.
"""

KEY = "jax_key:"
"""The kind of a typed PRNG key, followed by the name of its generator.

The tensor holds the key data.
"""

WEAK = "jax_weak"
"""The kind of a weakly typed array, which promotes like a Python scalar."""

NARROW = "jax_dtype:"
"""The kind of an array that is stored as uint8, followed by its real type, such as int4."""


def arrays_of(state: Any) -> list[Any]:
    """Return the leaves of a state that need JAX support.

    There are none unless the process has imported JAX.
    """
    if (jax := sys.modules.get("jax")) is None:
        return []
    try:
        return [
            leaf
            for leaf in jax.tree_util.tree_leaves(state)
            if isinstance(leaf, (jax.Array, jax.ShapeDtypeStruct)) or is_extended(leaf)
        ]
    except Exception:  # noqa: BLE001
        # A torch state need not be a valid pytree: it may have keys that cannot be sorted, for
        # example.
        return []


def is_extended(leaf: Any) -> bool:
    """Return True for a NumPy array of a type that NumPy itself lacks, such as bfloat16."""
    return isinstance(leaf, np.ndarray | np.generic) and leaf.dtype.type.__module__ == "ml_dtypes"


def array_piece(pointer: str, dtype: str, shape: Sequence[int], kind: str = "") -> Piece:
    """Describe an array. All JAX types that torch lacks take one byte per element on the host."""
    if dtype not in ITEM_BYTES:
        dtype, kind = "uint8", f"{NARROW}{dtype}"
    return Piece(pointer=pointer, dtype=dtype, shape=tuple(shape), kind=kind or "value")


def container(pointer: str, dtype: str, tokens: Sequence[str]) -> tuple[Piece, bytes]:
    """Return the piece and bytes of a "py:dict", "py:list" or "py:tuple" whose children have these
    tokens.
    """
    return Piece(pointer=pointer, dtype=dtype, kind="container"), msgspec.json.encode(
        tokens if dtype == "py:dict" else len(tokens)
    )


def marker(environment: str) -> tuple[Piece, bytes]:
    """Return the piece and bytes of `MARKER`."""
    return Piece(
        pointer=MARKER, dtype="py:str", role="recorded", layer="hardware"
    ), environment.encode()
