"""The trainings of `noisy_loaders` on several ranks, under torchrun:
`-m tests.scripts.noisy_ranks FOLDER`. Rank 0 prints the verdicts.
"""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from tests.rigs import noisy_loaders as scripts
from tests.rigs.noisy_loaders import Loading

RANKS = 3
GLOO, DDP = (
    {"ddp_backend": "gloo", "ddp_find_unused_parameters": False},
    {"strategy": "ddp", "devices": RANKS},
)
CASES = {
    "trainer": (scripts.hugging_face, Loading(samples=30), GLOO),
    "trainer, persistent workers": (
        scripts.hugging_face,
        Loading(workers=1, persistent=True, samples=30),
        GLOO,
    ),
    "trainer, dispatched stream": (scripts.hugging_face, Loading(stream=True, samples=30), GLOO),
    "accelerate": (scripts.accelerate, Loading(samples=30), {}),
    "lightning, persistent workers": (
        scripts.lightning,
        Loading(workers=1, persistent=True, samples=30),
        DDP,
    ),
}


def main(folder):
    for number, (name, (driver, loading, options)) in enumerate(CASES.items()):
        plain = driver(None, loading, **options)
        resumed = scripts.after_failures(driver, folder / str(number), loading, (4, 8), **options)
        equal = torch.tensor(int(resumed[0] == plain[0]))
        dist.all_reduce(equal)
        if dist.get_rank() == 0:
            print(f"{name}: the plain script's weights on {int(equal)} ranks", flush=True)
    dist.barrier()
    os._exit(0)  # Gloo's teardown can block


if __name__ == "__main__":
    main(Path(sys.argv[1]))
