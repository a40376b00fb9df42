"""Train Megatron-LM's GPT on random tokens.

It stands in for `pretrain_gpt.py`, which is in no wheel, and calls the same `pretrain`.
"""

import torch
from megatron.core.enums import ModelType
from megatron.training import get_args, global_vars, pretrain
from megatron.training.argument_utils import gpt_config_from_args, pretrain_cfg_container_from_args
from megatron.training.arguments import parse_and_validate_args


class Tokens(torch.utils.data.Dataset):
    def __len__(self):
        return 1000

    def __getitem__(self, index):
        args = get_args()
        return {
            "text": torch.randint(
                args.vocab_size,
                (args.seq_length + 1,),
                generator=torch.Generator().manual_seed(index),
            )
        }


def datasets(sizes, vp_stage=None):
    return [Tokens() for _ in sizes]


def sum_losses(losses):
    total = losses.float().sum()
    count = torch.tensor(losses.numel(), dtype=torch.int, device=total.device)
    return total, count, {"lm loss": torch.stack([total.detach(), count])}


def forward(batches, model):
    text = next(batches)["text"].cuda()
    tokens, labels = text[:, :-1], text[:, 1:].contiguous()
    positions = torch.arange(tokens.shape[1], device=text.device).expand_as(tokens)
    return model(tokens, positions, None, labels=labels), sum_losses


def main(forward, **more):
    args = parse_and_validate_args()
    config = pretrain_cfg_container_from_args(args, gpt_config_from_args(args))
    if hasattr(global_vars, "set_run_config"):
        global_vars.set_run_config(config)
    datasets.is_distributed = True
    pretrain(config, datasets, ModelType.encoder_or_decoder, forward, **more)


if __name__ == "__main__":
    main(forward)
