"""Replace an operator's CPU kernel by one that computes wrongly.

The fault lies below everything that unbroken installs.
"""

import contextlib
import random
import warnings

import torch

_chance = random.Random()


def seed(number):
    _chance.seed(number)


def sometimes(rate):
    return _chance.random() < rate


def _anywhere(tensor):
    return tuple(_chance.randrange(size) for size in tensor.shape)


def scale(tensor):
    tensor[_anywhere(tensor)] *= 1.25


def flip(tensor):
    """Flip a bit of a float32 that is worth about a ten-thousandth of it."""
    tensor.view(torch.int32)[_anywhere(tensor)] ^= 1 << 10


def rounding(tensor):
    """What another order of additions does."""
    tensor.view(torch.int32)[_anywhere(tensor)] ^= 1


def stuck(tensor):
    """Wrong in the same way each time."""
    tensor[(0,) * tensor.ndim] *= 1.25


def huge(tensor):
    tensor[(0,) * tensor.ndim] = 2.0**30


@contextlib.contextmanager
def faulty(name, damage, strikes=lambda: True):
    """Apply `damage` to the operator's first result whenever `strikes()`."""
    right = torch.library.get_kernel(f"aten::{name}", "CPU")

    def kernel(keys, *args, **kwargs):
        result = right.call_boxed(keys, *args, **kwargs)
        if strikes():
            damage(
                result
                if torch.is_tensor(result)
                else next(one for one in result if one is not None)
            )
        return result

    with torch.library._scoped_library("aten", "IMPL") as library:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            library.impl(name, kernel, "CPU", with_keyset=True)
        yield


class Mixed(torch.nn.Module):
    """A small model with most kinds of operator. Takes (batch, 8, 8), and returns a loss."""

    def __init__(self):
        super().__init__()
        self.convolution = torch.nn.Conv1d(8, 8, 3, padding=1)
        self.norm = torch.nn.LayerNorm(8)
        self.first = torch.nn.Linear(8, 8)
        self.second = torch.nn.Linear(8, 8, bias=False)

    def forward(self, x):
        functional = torch.nn.functional
        hidden = functional.gelu(self.first(self.norm(self.convolution(x))))
        hidden = hidden + functional.scaled_dot_product_attention(*[hidden[:, None]] * 3)[:, 0]
        hidden = functional.dropout((hidden @ hidden.mT).softmax(-1) @ hidden, 0.1)
        return functional.cross_entropy(self.second(functional.silu(hidden)), x.argmax(1))
