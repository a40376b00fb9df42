"""A config of torchtitan 0.3 for CPUs.

    python -m torchtitan.train --module titan_on_cpu --config tiny

The saboteur adds the device.
"""

from torch.distributed.fsdp import FSDPModule
from torchtitan.models.common.attention import ScaledDotProductAttention

_set_factor = FSDPModule.set_gradient_divide_factor


def set_gradient_divide_factor(module, factor):
    _set_factor(module, factor)
    module.set_force_sum_reduction_for_comms(True)  # Gloo has no pre-multiplied sum


FSDPModule.set_gradient_divide_factor = set_gradient_divide_factor


def tiny():
    from torchtitan.models.llama3.config_registry import llama3_debugmodel

    config = llama3_debugmodel()
    del config.model_spec.model.layers[2:]
    for layer in config.model_spec.model.layers:
        # FlexAttention has no backward on CPUs.
        layer.attention.inner_attention = ScaledDotProductAttention.Config()
    config.training.local_batch_size, config.training.seq_len, config.training.steps = 2, 16, 12
    config.training.disable_cuda_graphs, config.training.mixed_precision_param = True, "float32"
    config.parallelism.spmd_backend = "partial_dtensor"
    config.optimizer.implementation = "for-loop"
    config.checkpoint.enable, config.checkpoint.interval = True, 4
    config.debug.seed = 0
    return config
