"""Find the iterators that another one reads from, such as the loader's in `cycle(loader)`."""

from __future__ import annotations

import gc
import io
from collections.abc import Iterator
from types import FrameType
from typing import Any

from torch.utils.data.dataloader import _BaseDataLoaderIter

_MAX_MEMBERS = 200


def inner_iterators(iterator: Any, closed: tuple[type, ...] = ()) -> list[Any]:
    """Return `iterator`, and the iterators that it reads from, from the outermost.

    They are found through the garbage collector's references. The result also has the tuples,
    frames and attribute dicts that lead to them. Loaders' iterators, files and instances of
    `closed` are not looked into.
    """
    found, seen = [iterator], set()
    for member in found:
        is_closed = issubclass(type(member), (_BaseDataLoaderIter, io.IOBase, *closed))
        if is_closed or len(found) > _MAX_MEMBERS:
            continue
        for child in gc.get_referents(member)[:_MAX_MEMBERS]:
            is_attributes = type(child) is dict and child is getattr(member, "__dict__", None)
            if id(child) not in seen and (
                is_attributes or issubclass(type(child), Iterator | tuple | FrameType)
            ):
                seen.add(id(child))
                found.append(child)
    return found
