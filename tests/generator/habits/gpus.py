"""A model on a GPU. No seed draws this habit: `--with on_gpus` adds it."""

from tests.generator.catalogue import habit

habit(
    "state",
    "on_gpus",
    0,
    values={"on_cpu": False, "accelerator": "cuda", "backend": "cpu:gloo,cuda:nccl"},
    env={"CUDA_EMULATOR_DEVICES": "<ranks>"},
    top="""
    class OnGpu(torch.nn.Sequential):
        def forward(self, x):
            inner = x.to(next(self.parameters()).device)
            inner = torch.nn.functional.dropout(inner, 0.1, torch.is_grad_enabled())
            return super().forward(inner).to(x.device)
    """,
    model="""
    torch.cuda.set_device(rank)
    model.__class__ = OnGpu
    model.cuda()
    """,
)
