"""Ways to keep a token from the environment beside a count that training changes."""

import collections
import copy
import dataclasses
import operator
from types import SimpleNamespace


@dataclasses.dataclass
class Request:
    token: str
    step: int = 0


def in_place(change):
    def advance(state, step):
        change(state, step)
        return state

    return advance


def assign(key):
    return in_place(lambda state, step: operator.setitem(state, key, step))


# How each is made from a token, and what a step makes of it.
HOLDERS = {
    "dict": (lambda token: {"token": token, "limit": len(token), "step": 0}, assign("step")),
    "new key": (lambda token: {"auth": ("user", token)}, assign("step")),
    "nested": (lambda token: {"headers": {"key": token.encode()}, "step": 0}, assign("step")),
    "reordered": (
        lambda token: collections.OrderedDict(step=0, token=token),
        in_place(lambda state, step: state.move_to_end("step")),
    ),
    "list": (lambda token: ["--token", token, len(token), "--step", 0], assign(-1)),
    "growing list": (lambda token: [{"token": token}], in_place(list.append)),
    "namespace": (
        lambda token: SimpleNamespace(token=token, limit=len(token), step=0),
        in_place(lambda state, step: setattr(state, "step", step)),
    ),
    "copied dict": (
        lambda token: {"headers": {"token": token}},
        lambda state, step: copy.deepcopy(state) | {"step": step},
    ),
    "copied object": (Request, lambda state, step: dataclasses.replace(state, step=step)),
    "tuple": (lambda token: (token, 0), lambda state, step: (state[0], step)),
}


def after(name, token, num_steps):
    make, advance = HOLDERS[name]
    state = make(token)
    for step in range(1, num_steps + 1):
        state = advance(state, step)
    return state
