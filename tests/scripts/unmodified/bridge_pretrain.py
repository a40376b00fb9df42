"""Megatron-Bridge's plainest recipe with a tiny model."""

from dataclasses import dataclass

import torch
from megatron.bridge.models.gpt_provider import local_layer_spec
from megatron.bridge.recipes.gpt.vanilla_gpt import vanilla_gpt_pretrain_config
from megatron.bridge.training.config import DatasetProvider
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain


class Tokens(torch.utils.data.Dataset):
    def __len__(self):
        return 1000

    def __getitem__(self, index):
        text = torch.randint(128, (17,), generator=torch.Generator().manual_seed(index))
        return {
            "tokens": text[:-1],
            "labels": text[1:],
            "loss_mask": torch.ones(16),
            "position_ids": torch.arange(16),
        }


@dataclass
class RandomTokens(DatasetProvider):
    """Megatron's own datasets need a C++ module that its wheel has for another Python."""

    seq_length: int = 16
    dataloader_type: str = "single"

    def build_datasets(self, context):
        return Tokens(), Tokens(), Tokens()


config = vanilla_gpt_pretrain_config()
vars(config.model).update(
    num_layers=2,
    hidden_size=16,
    ffn_hidden_size=16,
    num_attention_heads=2,
    kv_channels=8,
    seq_length=16,
    vocab_size=128,
    transformer_layer_spec=local_layer_spec,
    transformer_impl="local",
    gradient_accumulation_fusion=False,
    masked_softmax_fusion=False,
    persist_layer_norm=False,
    cross_entropy_loss_fusion=False,
)
vars(config.train).update(train_iters=18, global_batch_size=12, micro_batch_size=2)
vars(config.validation).update(eval_interval=7, eval_iters=1)
config.dataset = RandomTokens(num_workers=0)
vars(config.checkpoint).update(save="out", load="out", save_interval=5, async_save=False)
vars(config.logger).update(log_interval=1, tensorboard_dir=None)
vars(config.ddp).update(overlap_grad_reduce=True, overlap_param_gather=True)
config.ddp.use_distributed_optimizer = config.optimizer.use_distributed_optimizer = True
# The default format holds uninitialised padding.
config.checkpoint.dist_ckpt_optim_fully_reshardable = True
config.tokenizer.vocab_size = 128
config.scheduler.lr_warmup_iters = 2
config.dist.distributed_backend = "gloo"
config.dist.disable_jit_fuser = True
pretrain(config, forward_step)
