"""Identify the installed source, because installs from two commits can have the same version
number.

Nodes exchange messages whose form may change with any commit, so all must run the same source.
"""

from __future__ import annotations

import functools
from pathlib import Path

from unbroken.core.codec.digest import text_digest

PACKAGE = Path(__file__).parents[2]
DIGITS = 12


@functools.cache
def build_id() -> str:
    """Return the digest of this installation.

    The first call reads every module, so only one process of a node should make it.
    """
    return source_digest(PACKAGE)


def source_digest(package: Path) -> str:
    """Return a digest of a package's modules.

    A wheel has the digest of the checkout that it was built from.
    """
    parts: list[str | bytes] = []
    for path in sorted(package.rglob("*.py")):
        module = path.relative_to(package).with_suffix("").parts
        # Editors leave files such as `.#name.py` and `.ipynb_checkpoints/name.py`, which cannot be
        # imported.
        if all(name.isidentifier() for name in module):
            parts.append(".".join(module))
            parts.append(path.read_bytes())
    return text_digest(*parts)[:DIGITS]
