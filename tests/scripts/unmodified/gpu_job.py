"""A small job on GPUs: `gpu_job.py LAYOUT [FAULT]`. Rank 0 prints a digest of its weights.

The fault strikes the last rank in step 7. All but "label" and the kills need the emulator. With
COUNTED_STEPS, it trains so many steps, and also prints the emulator's counts for the median one.
"""

import builtins
import ctypes
import hashlib
import itertools
import os
import signal
import statistics
import sys
import time

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

layout, fault = [*sys.argv[1:], ""][:2]
rank, world_size = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
is_counting = "COUNTED_STEPS" in os.environ
BATCH, STEPS, FAULTY_STEP = 4, int(os.environ.get("COUNTED_STEPS", "12")), 7
builtins.counts = []  # out of a snapshot's reach
is_watchdog_first = "WAIT_FOR_WATCHDOG" in os.environ
ILLEGAL_ADDRESS, UNCORRECTABLE_ECC = 700, 214


def strike():
    emulator = ctypes.CDLL(None)
    if fault == "late_kill":
        time.sleep(3)  # the other ranks' hosts run ahead meanwhile
    if fault.endswith("kill"):
        os.kill(os.getpid(), signal.SIGKILL)
    elif fault == "illegal":
        emulator.emulator_fail(ILLEGAL_ADDRESS)
    elif fault == "ecc":
        emulator.emulator_break(UNCORRECTABLE_ECC)
    elif fault == "hang":
        emulator.emulator_hang()
    elif fault == "full":
        torch.empty(1 << 40, device="cuda")


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(16, 8)
        self.first = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1))
        self.second = nn.Sequential(nn.Linear(16, 16), nn.Dropout(0.1), nn.Linear(16, 5))

    def forward(self, tokens, labels):
        device = self.second[0].weight.device
        if layout != "graph":
            torch.cuda._sleep(30_000_000)  # the host runs ahead, as with a large model
        logits = self.second(self.first(self.tokens(tokens)).to(device))
        return {"loss": nn.functional.cross_entropy(logits, labels.to(device))}


class LowRank(nn.Module):
    def __init__(self, base):
        super().__init__()
        self.base = base
        self.down = nn.Linear(base.in_features, 2, bias=False)
        self.up = nn.Linear(2, base.out_features, bias=False)

    @property
    def weight(self):
        return self.base.weight

    def forward(self, inputs):
        return self.base(inputs) + self.up(self.down(inputs))


def before_step(step):
    if is_counting:
        ctypes.CDLL(None).emulator_counts(found := (ctypes.c_int64 * 4)())
        builtins.counts.append(list(found))
    is_first_start = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0"
    if is_first_start and "UNBROKEN_LAUNCHER_PID" in os.environ:
        time.sleep(float(os.environ.get("STEP_S", "0")))
    if step == FAULTY_STEP and rank == world_size - 1 and is_first_start:
        strike()


def train_with_loop(model, rows):
    if layout == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    elif layout == "fsdp2":
        fully_shard(model.second)
        fully_shard(model)
    elif layout == "data_parallel":
        model = nn.DataParallel(model, [0, 1])
    elif layout == "split":
        model.second.to("cuda:1")
    elif layout == "graph":
        example = torch.zeros(BATCH, 16, device="cuda", requires_grad=True)
        model.second = torch.cuda.make_graphed_callables(model.second, (example,))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    loader = torch.utils.data.DataLoader(rows[rank::world_size], BATCH, pin_memory=True)
    for step, batch in enumerate(loader, 1):
        if layout == "moved":
            model.to("cuda")
        before_step(step)
        if is_watchdog_first and step == FAULTY_STEP:
            torch.cuda._sleep(10**9)
        on_device = {name: value.cuda(non_blocking=True) for name, value in batch.items()}
        loss = model(**on_device)["loss"].mean()
        loss.backward()
        if is_watchdog_first and step == FAULTY_STEP:
            time.sleep(2)
        optimizer.step()
        optimizer.zero_grad()


def train_with_trainer(model, rows):
    import transformers

    class Faults(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            before_step(state.global_step + 1)

    options = {}
    if layout == "trainer_lora":
        model.requires_grad_(False)
        for layers in (model.first, model.second):
            layers[0] = LowRank(layers[0]).cuda()
    elif layout == "trainer_fsdp2":
        options = {"fsdp": True, "fsdp_config": {"version": 2, "auto_wrap_policy": "NO_WRAP"}}
    elif layout.startswith("trainer_zero"):
        automatic = ("train_micro_batch_size_per_gpu", "gradient_clipping", "train_batch_size")
        zero = {"stage": int(layout[-1]), "reduce_bucket_size": 1000, "allgather_bucket_size": 1000}
        options = {"deepspeed": dict.fromkeys(automatic, "auto") | {"zero_optimization": zero}}
    arguments = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH,
        max_steps=STEPS,
        learning_rate=0.01,
        train_sampling_strategy="sequential",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        **options,
    )
    transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Faults()]).train()


torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", "0")))
torch.use_deterministic_algorithms("CUDA_EMULATOR_NOISE" not in os.environ)
if world_size > 1:
    torch.distributed.init_process_group("nccl")
torch.manual_seed(0)
tokens = torch.randint(16, (STEPS * BATCH * world_size,)).tolist()
rows = [{"tokens": token, "labels": token % 5} for token in tokens]
if fault == "label":
    rows[FAULTY_STEP * BATCH * world_size - 1]["labels"] = 9
net = Net() if layout == "moved" else Net().cuda()
(train_with_trainer if layout.startswith("trainer") else train_with_loop)(net, rows)
# Of sharded weights, these are the parts of rank 0.
weights = [
    getattr(one, "ds_tensor", getattr(one, "_local_tensor", one)) for one in net.parameters()
]
digest = hashlib.sha256(b"".join(one.detach().cpu().numpy().tobytes() for one in weights))
if rank == 0:
    print("weights", digest.hexdigest(), flush=True)
if rank == 0 and is_counting:
    steps = [
        [after - before for before, after in itertools.pairwise(totals)]
        for totals in zip(*builtins.counts, strict=True)
    ]
    print("counts", *map(statistics.median_low, steps), flush=True)
if world_size > 1:
    torch.distributed.destroy_process_group()
