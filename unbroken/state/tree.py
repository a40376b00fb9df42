"""Convert any nested state to pieces and back. This module lists how each type is stored.

    flatten(state) -> [Item]
    write_item(item, buffer)
    rebuild(pieces) -> state
    load_into(pieces, live state) -> LoadReport

    Value                             Piece
    --------------------------------  --------------------------------------------------------------
    dict, OrderedDict, Counter        A container with the JSON list of its tokens in order. The
                                        children are at pointer/token.
    list, tuple, deque                A container with its JSON length, or a deque's [length,
                                        maxlen]. The children are at pointer/0 and so on.
    set, frozenset                    The sorted JSON list of its tokens, without children
    An object with state_dict()       "py:state_dict", like a dict
      and load_state_dict()
    A random generator of Python,     A named container of its state
      NumPy or torch
    None, a number, str, bytes,       A typed leaf, such as "py:int", "np:int64" or
      bytearray, a NumPy value          "np.array:float32"
    A tensor                          Its dtype and shape. The second appearance of the same view is
                                        an "alias" of the first.
    A wrapper tensor subclass         A dict of its inner tensors, their context and the class name.
                                        See `wrappers`.
    Namespace, dataclass, OmegaConf,  A dict of its fields and the class name. See `structured`.
      Enum, Path, a sparse tensor
    torch's dtype, device, Size       Their names

Types are kept exactly, keys included; anything else is refused by a TypeError that names its path.
What is *not* kept: strides and device of a tensor, requires_grad and Parameter (the object that
holds the tensor keeps them), the `_metadata` of a module's state_dict, object identity of
containers (one dict in two places becomes two equal dicts). Views that overlap without being the
same view (x[:10] and x[5:15], a complex tensor and its real part) are stored by value each and no
longer share memory.
"""

from __future__ import annotations

from unbroken.state.flatten import Item, flatten, view, write_item
from unbroken.state.rebuild import Pieces, rebuild
from unbroken.state.restore import LoadReport, load_into

__all__ = ["Item", "LoadReport", "Pieces", "flatten", "load_into", "rebuild", "view", "write_item"]
