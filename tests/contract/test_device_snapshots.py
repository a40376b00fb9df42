"""Snapshotter of tensors on an accelerator: fingerprints, pinned buffers, and copies that overlap
the next step.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from msgspec.structs import asdict
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import TensorDataset

import unbroken
from bench.overhead.snapshot_counts import Counter
from tests.rigs import trailed_job
from tests.rigs.agent_end import WAIT_S, AgentEnd
from tests.rigs.device import Waits
from tests.rigs.device_kinds import ANY_ACCELERATOR
from tests.rigs.snapshotters import snapshotter
from unbroken.cli.selftest import rates
from unbroken.core.errors import SaveWarning
from unbroken.core.interpreter.meter import METER
from unbroken.core.ports import SystemClock
from unbroken.snapshot.capture import device_copy, row_sums, staging, streams
from unbroken.snapshot.capture.copying import Capture, Replicas, checksums, fingerprints, layout_of
from unbroken.snapshot.capture.reserve import reserve_of
from unbroken.snapshot.capture.sampling import Sampler
from unbroken.snapshot.node_snapshot import NodeSnapshot
from unbroken.state.tree import flatten, rebuild

pytestmark = pytest.mark.usefixtures("runtime")


@pytest.fixture(params=ANY_ACCELERATOR)
def device(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> torch.device:
    monkeypatch.setattr(row_sums, "BLOCK_BYTES", 128 << 10)
    return torch.device(request.param, torch.accelerator.device_count() - 1)


class Worker:
    """One weight and one buffer. The background copy does not start until `go` is set."""

    def __init__(self, device: torch.device) -> None:
        self.agent, self.go = AgentEnd(), threading.Event()
        self.snapshots = snapshotter(self.agent.link, SystemClock(), 0, 1, 0)
        self.weight, self.buffer = (
            nn.Parameter(torch.ones(70_001, device=device)),
            torch.ones(9000, device=device),
        )
        self.items = flatten(self.weight, "/weight", kind="parameter") + flatten(
            self.buffer, "/buffer", kind="buffer"
        )

    def take(self, step: int, *, overlap: bool = True) -> None:
        assert self.snapshots.take(self.items, step, milestone=False, wait_s=0, overlap=overlap)

    def newest(self) -> tuple[int, list[list[float]]]:
        """Return the step of the newest snapshot, and the distinct values of each tensor in it."""
        snapshot = NodeSnapshot(self.agent.table.find(self.agent.table.cuts()[0].slots))
        for staged in snapshot.shared():
            staged.verify()
        pieces = {staged.piece.pointer: (staged.piece, staged.data) for staged in snapshot.shared()}
        return snapshot.step, [rebuild(pieces, pointer).unique().tolist() for pointer in pieces]


@pytest.fixture
def worker(device: torch.device, monkeypatch: pytest.MonkeyPatch) -> Iterator[Worker]:
    made, copy = Worker(device), device_copy._copy_with_sums
    monkeypatch.setattr(
        device_copy, "_copy_with_sums", lambda *args: made.go.wait(WAIT_S) and copy(*args)
    )
    made.take(0, overlap=False)
    yield made
    made.go.set()
    made.snapshots.close()
    made.agent.close()


def test_the_copy_overlaps_the_forward_pass_and_delays_the_optimizer(worker: Worker) -> None:
    optimizer = torch.optim.SGD([worker.weight], lr=1)
    with Waits() as waits:
        worker.take(1)
    worker.buffer.add_(1)
    worker.weight.sum().backward()
    assert (waits.num, worker.newest()[0]) == (0, 0)
    threading.Timer(0.1, worker.go.set).start()
    optimizer.step()
    assert worker.snapshots.settle()
    assert worker.newest() == (1, [[1.0], [1.0]])


def test_a_write_during_the_copy_discards_the_snapshot_and_ends_overlapping(
    worker: Worker, device: torch.device
) -> None:
    worker.take(1)
    worker.weight.data[-1:].add_(1)
    torch.accelerator.current_stream(device).synchronize()
    worker.go.set()
    with pytest.warns(SaveWarning, match="no snapshot at step 1: /weight was modified outside"):
        assert not worker.snapshots.settle()
    assert worker.newest()[0] == 0
    worker.go.clear()
    worker.take(2)
    assert worker.newest() == (2, [[1.0, 2.0], [1.0]])


def test_only_this_ranks_share_leaves_the_device_and_into_pinned_memory(
    worker: Worker, device: torch.device
) -> None:
    if device.type != "standin":
        pytest.skip("only the stand-in counts bytes")
    worker.snapshots.replicas, before = Replicas((0, 1), (0, 1)), torch.standin.counters()
    worker.take(1, overlap=False)
    after = torch.standin.counters()
    assert after["pinned_bytes"] - before["pinned_bytes"] == worker.weight.nbytes
    assert after["unpinned_bytes"] - before["unpinned_bytes"] < 100


@pytest.mark.parametrize("overlap", [False, True])
def test_pinned_memory_does_not_grow_with_the_state(device, overlap, monkeypatch):
    if device.type != "standin":
        pytest.skip("only the stand-in counts bytes")
    monkeypatch.setattr(staging, "BUFFER_BYTES", 70_001)
    monkeypatch.setattr(staging, "ring_threads", lambda: 1)
    empty, before_bytes, locked = staging._Buffer.empty, torch.ops.standin.locked_bytes(), []

    def watched(buffer):
        locked.append(torch.ops.standin.locked_bytes() - before_bytes)
        empty(buffer)

    monkeypatch.setattr(staging._Buffer, "empty", watched)
    worker = Worker(device)
    worker.weight.data.copy_(values := torch.arange(70_001.0))
    with closing(worker.agent), closing(worker.snapshots):
        for step in range(3):
            worker.take(step, overlap=overlap)
            assert worker.snapshots.settle()
            assert worker.newest() == (step, [values.tolist(), [1.0]])
    assert staging.BUFFER_BYTES <= max(locked) < 1.01 * staging.BUFFER_BYTES


def test_a_failure_to_pin_is_reported_once_and_snapshots_go_on(device, capsys, monkeypatch):
    def empty(*args, pin_memory=False, **kwargs):
        if pin_memory:
            raise RuntimeError("CUDA error: OS call failed")
        return plain(*args, **kwargs)

    plain, worker = torch.empty, Worker(device)
    monkeypatch.setattr(torch, "empty", empty)
    with closing(worker.agent), closing(worker.snapshots):
        for step in range(3):
            worker.take(step)
            assert worker.snapshots.settle() and worker.newest() == (step, [[1.0], [1.0]])
    assert capsys.readouterr().err.count("no host memory could be pinned") == 1


def test_a_fingerprint_depends_on_the_values_and_their_order_but_not_on_the_layout(
    device: torch.device,
) -> None:
    def distinct(*values: torch.Tensor) -> int:
        return len({found for value in values for found in fingerprints(flatten(value)).values()})

    eye = torch.eye(301, dtype=torch.bfloat16)
    last_bit = eye.clone()
    last_bit.view(torch.int16)[-1, -1] ^= 1
    assert (
        distinct(
            *(value.to(device) for value in (eye, -eye, eye[[2, 1, 0, *range(3, 301)]], last_bit))
        )
        == 4
    )
    unaligned = torch.cat([eye[0, :1], eye.view(-1)]).to(device)[1:]
    assert distinct(eye.to(device), eye.to(device).t(), unaligned) == 1


@pytest.mark.filterwarnings("error::unbroken.SaveWarning")
def test_a_run_with_a_frozen_layer_resumes_exactly_from_overlapped_snapshots(
    device: torch.device, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def train(name: str, steps: int) -> torch.Tensor:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(80, 80).requires_grad_(False), nn.Linear(80, 80)).to(device)
        data, optimizer = (
            unbroken.Batches(TensorDataset(torch.randn(64, 80)), global_batch=4),
            torch.optim.AdamW(model.parameters()),
        )
        with unbroken.Run(
            tmp_path / name,
            model=model,
            optimizer=optimizer,
            data=data,
            lose_at_most="1 steps",
            total_steps=steps,
        ) as run:
            for batch in run:
                for micro in batch:
                    micro.backward(model(micro.data[0].to(device)).square().mean())
                run.step()
        return model[1].weight.detach().cpu()

    train("resumed", 3)
    assert torch.equal(train("resumed", 5), train("whole", 5))
    assert "per device" in capsys.readouterr().err


@pytest.mark.filterwarnings("ignore:step . was interrupted")
def test_I18_snapshots_trail_the_steps_and_one_whose_weights_were_swapped_is_not_used(
    device: torch.device, tmp_path: Path
) -> None:
    def swap(job, step):
        if step == 4:
            kept = job.weight.detach().clone()
            job.weight.data.zero_()
            torch.accelerator.current_stream(device).synchronize()
            job.release()
            job.run._loop.session.checkpointer.snapshots.before_update()
            job.weight.data.copy_(kept)

    trailed_job.train(tmp_path / "run", fail_in=6, before=swap, device=device)
    assert trailed_job.train(tmp_path / "run", device=device) == (5, trailed_job.plain(device))
    assert trailed_job.captured(tmp_path / "run")[:4] == [0, 1, 2, 4], (
        "the snapshot of step 3 trails the step that swaps the weights"
    )


def test_I18_samples_that_are_gathered_by_address_equal_those_of_views(
    device: torch.device,
) -> None:
    """A sampler changes to the gather at its third read, on the devices that allow one."""
    weights = [torch.randn(size).to(device) for size in (1, 1000, 3_000_000)]
    sampler = Sampler(weights)
    before = {sampler.read() for _ in range(3)}
    weights[1].data.add_(1)
    assert sampler.read() == sampler.read_again() == Sampler(weights).read() not in before


def items_of(tensors):
    items = flatten(tensors, "/weights", kind="parameter")
    return [item for item in items if torch.is_tensor(item.data)]


def capture_of(tensors, **options):
    items = items_of(tensors)
    targets = {item.piece: memoryview(bytearray(item.nbytes)) for item in items}
    return Capture(items, targets, **options), list(targets.values())


def test_all_kernels_are_queued_before_the_first_copy(device):
    class Order(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            names.append(func.overloadpacket.__name__)
            return func(*args, **(kwargs or {}))

    names, weights = [], [torch.ones(70_000, device=device) for _ in range(3)]
    with Order():
        capture, _ = capture_of(weights)
    capture.finish()
    assert "sum" in names and not {"mul", "sum"} & set(names[names.index("copy_") :])


@pytest.mark.parametrize("size", [9001, 70_001])
def test_I18_weights_that_are_swapped_between_their_fingerprint_and_their_copy_are_noticed(
    device, size, monkeypatch
):
    weight, queue = torch.ones(size, dtype=torch.bfloat16, device=device), staging.Ring.queue_all
    capture_of([weight])[0].finish()
    monkeypatch.setattr(
        staging.Ring, "queue_all", lambda self: (weight.neg_(), queue(self), weight.neg_())[1]
    )
    with pytest.raises(device_copy.ChangedDuringCopy):
        capture_of([weight])[0].finish()


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("threads", [1, 3])
def test_each_thread_of_the_ring_pins_one_buffer_and_all_give_the_hosts_bytes(
    device, threads, overlap, monkeypatch
):
    monkeypatch.setattr(staging, "BUFFER_BYTES", 70_001)
    monkeypatch.setattr(staging, "ring_threads", lambda: threads)
    empty, buffers = staging._Buffer.empty, set()
    monkeypatch.setattr(staging._Buffer, "empty", lambda one: (buffers.add(one), empty(one)))
    torch.manual_seed(0)
    values = [torch.randn(size) for size in (1, 5000, 17_500, 17_501, 40_000, 99_999, 300_000)]
    on_host, expected = capture_of(values)
    capture, targets = capture_of([one.to(device) for one in values], overlap=overlap)
    assert capture.listed()[0] == on_host.listed()[0] and targets == expected
    assert len(buffers) == threads + overlap  # the smallest tensor cannot wait
    moved = items_of([one.to(device) for one in values])
    assert checksums(moved) == on_host.listed()[0]


def test_joined_tensors_have_the_fingerprints_that_they_have_alone(device, monkeypatch):
    monkeypatch.setattr(row_sums, "BLOCK_BYTES", 2 << 20)
    torch.manual_seed(0)
    sizes = [16_384, 65_536, 65_537, 300_001, 20_003, 2 << 20, (2 << 20) + 5, *[40_000] * 20]
    values = [torch.randint(256, (size + 1,), dtype=torch.uint8).to(device) for size in sizes]
    items = items_of([one[number % 2 :] for number, one in enumerate(values)])
    with reserve_of(device).use():
        alone = fingerprints(items)
    with Counter() as counter:
        assert fingerprints(items) == alone
    assert counter.counts["kernels"] < 2 * len(items)


@pytest.mark.parametrize("is_audited", [False, True])
def test_weights_without_a_replica_are_listed_by_their_checksums(device, is_audited):
    values = [torch.arange(70_000.0), torch.ones(300, 300).t()]
    items = items_of([one.to(device) for one in values])
    unique = Replicas.in_job(0, [layout_of(items)], [0]).unique(items)
    targets = {item.piece: memoryview(bytearray(item.nbytes)) for item in items}
    capture = Capture(items, targets, unique=unique, is_audited=is_audited)
    assert capture.finish() == capture_of(values)[0].finish()
    assert list(capture.unchecked) == [items[0].piece] * (not is_audited)
    assert (capture.wait() == fingerprints(items)) == is_audited


def test_I18_a_trailing_copy_of_weights_that_were_swapped_and_swapped_back_is_not_used(
    device, directory, monkeypatch
):
    def finish(ring, stream):
        if not swapped or not ring.size_bytes:
            return plain_finish(ring, stream)
        weight = swapped.pop().data
        with stream.use(wait=True):
            weight.neg_()
        found = plain_finish(ring, stream)
        with stream.use(wait=True):
            weight.neg_()
        return found

    def before(job, step):
        torch.accelerator.current_stream(device).synchronize()
        swapped.extend([job.weight] * (step == 5))

    swapped, plain_finish = [], staging.Ring.finish
    monkeypatch.setattr(staging.Ring, "finish", finish)
    assert trailed_job.train(directory, before=before, device=device)[1] == trailed_job.plain(
        device
    )
    assert {4, 5} & set(trailed_job.captured(directory)) == {5}


def test_a_tensor_that_is_not_contiguous_is_read_block_by_block(device):
    values = torch.randn(3, 211, 5, 67).bfloat16()
    tensor, expected = (
        values.to(device).permute(0, 3, 1, 2),
        values.permute(0, 3, 1, 2).reshape(-1).view(torch.uint8),
    )
    capture, (target,) = capture_of([tensor])
    assert capture.finish() == capture_of([tensor.contiguous()])[0].finish()
    assert target == expected.numpy().tobytes()
    assert torch.equal(row_sums.host_range(tensor, 1001, 300_003), expected[1001:300_003])


def test_the_kernels_of_an_overlapped_copy_count_in_the_meter(worker):
    worker.take(1)
    worker.go.set()
    copy, before_s = worker.snapshots._overlapped, METER.snapshots_s
    assert worker.snapshots.settle()
    assert METER.snapshots_s - before_s == pytest.approx(copy.device_s) and copy.device_s > 0


def test_the_selftest_measures_the_rates_of_the_model(device, monkeypatch):
    monkeypatch.setattr(rates, "TENSOR_BYTES", 1 << 20)
    found = asdict(rates.measure_rates(device, num_ranks=1000))
    assert found.pop("threads") == 1 and all(0 < one < math.inf for one in found.values())


def test_a_stream_that_is_no_context_manager_as_in_torch_2_6_can_be_entered(device, monkeypatch):
    old, entered = SimpleNamespace(device=device), []
    monkeypatch.setattr(torch, "Stream", lambda device: old)
    monkeypatch.setattr(torch.accelerator, "set_stream", entered.append)
    with streams.SharedStream(device).use():
        assert entered == [old]


def test_a_trailing_copy_leaves_the_copy_engine_to_training_in_between(
    device, directory, monkeypatch
):
    if device.type != "standin":
        pytest.skip("only the stand-in shows its copy engine")
    monkeypatch.setattr(staging, "BUFFER_BYTES", 64 << 10)
    bursts = {}

    def after(job, step):
        bursts[step] = torch.ops.standin.take_burst()

    assert trailed_job.train(directory, device=device, after=after, rescue=True)[
        1
    ] == trailed_job.plain(device)
    assert 0 < bursts[trailed_job.STEPS - 1] <= staging.BUFFER_BYTES, bursts
