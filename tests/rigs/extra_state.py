"""A layer that serialises its extra state in several formats, as FP8 layers do."""

import io
import itertools
import pickle

import torch
from torch import nn

_calls = itertools.count()


def as_tensor(data):
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


FORMATS = {
    "pickle": (
        lambda amax: as_tensor(pickle.dumps(amax)),
        lambda state: pickle.loads(state.numpy().tobytes()),
    ),
    "stream": (lambda amax: io.BytesIO(pickle.dumps(amax)), pickle.load),
    "stamped": (lambda amax: {"amax": amax, "stamp": next(_calls)}, lambda state: state["amax"]),
    "lossy": (lambda amax: {"amax": amax}, lambda state: state["amax"].half().float()),
}


class DelayedScaling(nn.Linear):
    def __init__(self, format):
        super().__init__(4, 4)
        self.amax, self.kept, (self.dump, self.load) = torch.ones(1), [], FORMATS[format]

    def forward(self, x):
        y = super().forward(x) / self.amax
        self.amax = 0.9 * self.amax + 0.1 * x.abs().max()
        return y

    def get_extra_state(self):
        self.kept.append(self.amax.clone())  # at another address each time
        return self.dump(self.kept[-1])

    def set_extra_state(self, state):
        self.amax = self.load(state)
