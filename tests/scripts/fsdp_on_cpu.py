"""Let Accelerate and the Trainer use FSDP on CPU ranks."""

import os

from accelerate import DistributedType, ParallelismConfig
from accelerate.state import AcceleratorState, PartialState


def allow_fsdp_on_cpu():
    """Accelerate silently falls back to DDP on a CPU.

    Make the choice that it makes on a GPU; the rest is its own code.
    """
    initialize = AcceleratorState.__init__

    def choose_fsdp(self, *args, fsdp_plugin=None, **kwargs):
        initialize(self, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            self.distributed_type = PartialState._shared_state["distributed_type"] = (
                DistributedType.FSDP
            )
            self.fsdp_plugin = fsdp_plugin

    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"  # FSDP1 rejects "cpu:0"
    AcceleratorState.__init__ = choose_fsdp
    ParallelismConfig._validate_accelerator = lambda *_: None
