"""Make DeepSpeed work over Gloo without a compiler."""

from collections import defaultdict

import deepspeed


def adapt_deepspeed():
    # Or the shared-memory collectives would be compiled.
    deepspeed.ops.__compatible_ops__ = defaultdict(bool)
