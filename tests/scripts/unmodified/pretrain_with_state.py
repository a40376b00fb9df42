"""Like `pretrain_tokens.py`, with a loss that depends on state of which Megatron-LM
knows nothing.
"""

import pretrain_tokens
import torch
from megatron.training import get_args
from megatron.training.callbacks import Callback

num_passes = 0
args = None


class Decay(Callback):
    def on_train_start(self, context):
        self.factor = 1.0
        context.model[0].module.temperature = 1.0
        context.user_state["steps"] = 0

    def on_train_step_end(self, context):
        context.user_state["steps"] += 1
        self.factor *= 1 - 0.01 * context.user_state["steps"]


def make_forward(decay):
    mean = torch.ones(())

    def forward(batches, model):
        global num_passes, args
        args = get_args()
        output, sum_losses = pretrain_tokens.forward(batches, model)
        num_passes += 1
        args.loss_weight = 0.99 * getattr(args, "loss_weight", 1.0)
        model.module.temperature *= 1.01
        mean.lerp_(output.detach().abs().mean(), 0.1)
        return output * (
            args.loss_weight
            * decay.factor
            * model.module.temperature
            * (1 + num_passes / 100)
            / mean.item()
        ), sum_losses

    return forward


if __name__ == "__main__":
    decay = Decay()
    pretrain_tokens.main(make_forward(decay), callbacks=[decay])
