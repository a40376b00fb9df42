"""A rank of a sharded model reads only its own shards of a source, and gets the values that a whole
read gives.
"""

import math

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.fsdp import fully_shard

import unbroken
from tests.rigs.fake_world import fake_world
from tests.rigs.importing import DEEPSPEED_CHECKPOINTS, stack_of
from tests.rigs.thread_exchange import all_ranks
from unbroken.checkpoint.importing.deferred import DeferredTensor
from unbroken.checkpoint.importing.foreign import open_source
from unbroken.checkpoint.importing.live import start_from
from unbroken.checkpoint.importing.spec import check_start_from
from unbroken.core.errors import Damaged, NoCheckpoint
from unbroken.core.ports import SystemClock
from unbroken.integrations.dcp import StorageWriter
from unbroken.training.session.start_from import load_source

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


def net(seed):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(200, 301), nn.Linear(301, 100))
    return model, torch.optim.AdamW(model.parameters())


def save(kind, folder, state):
    if kind == "store":
        with unbroken.Store(folder) as store:
            store.save(1, state)
    else:
        dcp.save(
            state,
            storage_writer=dcp.FileSystemWriter(folder)
            if kind == "dcp"
            else StorageWriter(folder, step=1),
        )


@pytest.mark.parametrize("kind", ["store", "dcp", "our dcp"])
@pytest.mark.parametrize("rank", [0, 2])
def test_a_rank_reads_only_its_shards(tmp_path, monkeypatch, kind, rank):
    source, steps = net(1)
    source(torch.ones(1, 200)).sum().backward()
    steps.step()
    ema = source[0].weight.detach() * 2
    save(
        kind,
        tmp_path / "source",
        {"model": source.state_dict(), "optimizer": steps.state_dict(), "extras": {"ema": ema}},
    )
    shares, read = [], DeferredTensor.read

    def counted(tensor, box=None):
        found = read(tensor, box)
        shares.extend([found.numel() / tensor.numel()] if tensor.dim() == 2 else [])
        return found

    monkeypatch.setattr(DeferredTensor, "read", counted)
    with fake_world(rank, 3):
        model = fully_shard(net(2)[0])
        optimizer, extras = (
            torch.optim.AdamW(model.parameters()),
            {"ema": torch.zeros_like(model[0].weight)},
        )
        start_from(
            stack_of(model, optimizer, extras=extras),
            check_start_from(tmp_path / "source"),
            rank,
            lazy=True,
        )
        pairs = [] if kind == "dcp" else [(extras["ema"], ema)]
        for live, full in zip(model.parameters(), source.parameters(), strict=True):
            pairs += [
                (live, full),
                *(
                    (optimizer.state[live][key], steps.state[full][key])
                    for key in ("exp_avg", "exp_avg_sq")
                ),
            ]
            assert type(optimizer.state[live]["step"]) is torch.Tensor
        assert all(torch.equal(live.to_local(), full.chunk(3)[rank]) for live, full in pairs)
    assert len(shares) == 6 + (kind != "dcp") and max(shares) < 0.35


@pytest.mark.parametrize("stage", [2, 3])
def test_boxes_of_deepspeed_partitions(stage):
    lazy, full = (
        open_source(DEEPSPEED_CHECKPOINTS / f"zero{stage}", lazy=lazy).state["model"]
        for lazy in (True, False)
    )
    deferred = [name for name, value in lazy.items() if isinstance(value, DeferredTensor)]
    assert len(deferred) >= 6
    for name in deferred:
        box = tuple(slice(1, math.ceil(size * 0.7)) for size in full[name].shape)
        assert torch.equal(lazy[name][box], full[name][box])


@pytest.mark.long
def test_all_ranks_fall_back_if_one_finds_damage_in_its_tensors(tmp_path, tmp_path_factory):
    def weights(step):
        return {f"{rank}.weight": torch.full((300, 200), 10.0 * step + rank) for rank in range(3)}

    def damage(value):
        for pack in tmp_path.rglob("*.pack"):
            if (
                at := (data := bytearray(pack.read_bytes())).find(
                    torch.full((64,), value).numpy().tobytes()
                )
            ) >= 0:
                data[at] ^= 1
                pack.write_bytes(data)

    def load(exchange, source=tmp_path, **options):
        model = nn.ModuleDict({str(exchange.rank): nn.Linear(200, 300, bias=False)})
        stack = stack_of(model, torch.optim.SGD(model.parameters()))
        stack.is_sharded = True  # as with pipeline stages
        spec = check_start_from({"source": source, "strict": False, **options})
        return load_source(exchange, stack, spec, SystemClock()), model[
            str(exchange.rank)
        ].weight.unique().tolist()

    with unbroken.Store(tmp_path) as store:
        for step in (1, 2):
            store.save(step, {"model": weights(step)})
    # What a rank saw before step 2 was committed.
    with unbroken.Store(behind := tmp_path_factory.mktemp("behind")) as store:
        store.save(1, {"model": weights(1)})
    found = all_ranks(
        3, lambda exchange: load(exchange, behind if exchange.rank == 1 else tmp_path)
    )
    assert [values for _, values in found] == [[10.0], [11.0], [12.0]]
    damage(21.0)
    for rank, (report, values) in enumerate(all_ranks(3, load)):
        assert (report.step, values) == (1, [10.0 + rank]) and report.notes[-1].startswith(
            "passed over: step 2"
        )
    with pytest.raises(Damaged):
        all_ranks(3, lambda exchange: load(exchange, step=2))
    damage(12.0)
    with pytest.raises(NoCheckpoint, match=r"step 2: .*\n.*step 1: "):
        all_ranks(3, load)
