"""A rescue on several accelerators, whose survivors stay blocked in a collective until NCCL's
watchdog ends them.
"""

import functools
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import unbroken
from tests.rigs.device_kinds import ANY_ACCELERATOR, SEVERAL_DEVICES, STANDIN, or_skipped
from tests.rigs.journals import events
from tests.rigs.rescues import RESCUE_ALONE, launch, restarts
from tests.scripts.rescued_job import Failure
from unbroken.core.journal.records import Piece
from unbroken.snapshot.capture.copying import Capture
from unbroken.snapshot.capture.reserve import BLOCK_BYTES, joined_bytes, reserve_of
from unbroken.state.flatten import Item
from unbroken.training.stream_probe import stream_probe

RANKS = min(3, torch.accelerator.device_count())
CUDA = or_skipped([kind for kind in SEVERAL_DEVICES if kind == "cuda"], "two CUDA devices")

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime")]


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    @functools.cache
    def results(kind, layout):
        return launch(
            tmp_path_factory.mktemp("plain"),
            layout,
            plain=True,
            ranks=RANKS,
            epochs=1,
            env={"RESCUED_DEVICE": kind},
        )

    return results


@pytest.fixture
def strike(tmp_path, kind, plain):
    """Checks the final bits, and returns the step that had finished, the one that the job resumed
    from, and why they differ.
    """

    def outcome(layout, failure, **env):
        struck = launch(
            tmp_path,
            layout,
            [failure],
            ranks=RANKS,
            epochs=1,
            env=RESCUE_ALONE | {"RESCUED_DEVICE": kind} | env,
        )
        assert struck == plain(kind, layout)
        (restart,) = restarts(tmp_path / "run")
        return restart.finished, restart.resumed, restart.reasons

    return outcome


@pytest.mark.parametrize("kind", SEVERAL_DEVICES)
@pytest.mark.parametrize(("layout", "action"), [("ddp", "kill"), ("fsdp", "raise")])
def test_I18_ranks_that_are_blocked_in_a_collective_give_their_state(strike, layout, action):
    """The stand-in then refuses new memory and streams.

    The delay lets the survivors reach their collective.
    """
    assert strike(
        layout, Failure(1, 4, action=action), STANDIN_HANGS="1", RESCUED_SLOWLY_S="1"
    ) == (3, 3, [])


@pytest.mark.parametrize("kind", STANDIN)
def test_I34_blocked_ranks_with_noisy_kernels_compare_their_resumes(kind, tmp_path):
    """After a kill in the forward pass, the survivors always have a loss."""
    dice = random.Random(0)
    fixed = [Failure(1, 3), Failure(0, 6), Failure(2, 9)]
    timed = [Failure(dice.randrange(RANKS), 12 + 5 * n, delay=dice.random()) for n in range(7)]
    env = {"RESCUED_DEVICE": kind, "STANDIN_HANGS": "1", "STANDIN_NOISE": "1e-3"}
    launch(tmp_path, "ddp", fixed + timed, ranks=RANKS, epochs=12, env=RESCUE_ALONE | env)
    run = tmp_path / "run"
    assert events(run, "interrupted") and not events(run, "diverged")
    resumes = unbroken.open(run).certify().resumes
    assert [one.compared for one in resumes[: len(fixed)]] == [True] * len(fixed)
    assert "inexact" not in [one.verdict for one in resumes]


@pytest.mark.parametrize("kind", SEVERAL_DEVICES)
def test_the_watchdog_ends_the_survivors_only_after_their_rescue(strike):
    sockets = {
        "NCCL_P2P_DISABLE": "1",
        "NCCL_SHM_DISABLE": "1",
        "NCCL_IB_DISABLE": "1",
        "STANDIN_NOTICES_S": "1",
    }
    assert strike("ddp", Failure(1, 4), RESCUED_SLOWLY_S="4", **sockets) == (3, 3, [])


@pytest.mark.parametrize("kind", STANDIN + CUDA)
def test_a_rank_with_a_failed_device_reports_its_error_before_the_watchdog_ends_it(
    strike, tmp_path
):
    assert strike("ddp", Failure(1, 4, action="assert"), RESCUED_SLOWLY_S="6") == (3, 3, [])
    assert not (tmp_path / "aborted").exists()


@pytest.mark.parametrize("kind", STANDIN)
def test_the_optimizer_does_not_apply_the_gradients_of_an_aborted_collective(strike):
    assert strike(
        "ddp", Failure(0, 4, "backward", "abort"), TORCH_NCCL_ASYNC_ERROR_HANDLING="2"
    ) == (3, 3, [])


@pytest.mark.parametrize("kind", CUDA)
def test_a_single_hardware_queue_costs_at_most_the_rescue(strike):
    """`strike` compares the bits. Without a rescue, the report must say why."""
    _, resumed, reasons = strike("ddp", Failure(1, 4), CUDA_DEVICE_MAX_CONNECTIONS="1")
    assert resumed == 3 or any("did not answer" in reason for reason in reasons)


@pytest.mark.parametrize("kind", ANY_ACCELERATOR)
def test_the_reserve_gives_the_bytes_and_hashes_of_an_ordinary_capture_without_allocating(kind):
    table = torch.randn(BLOCK_BYTES // 1024 + 3, 300).to(kind)
    odd = table.view(torch.uint8).view(-1)[1:70_000]
    tensors = [table, table.T, table[::2, 5:200], odd, table[:64].bfloat16(), table[0]]
    items = [
        Item(Piece(pointer=f"/{number}", dtype="uint8", shape=(one.nbytes,)), one)
        for number, one in enumerate(tensors)
    ]
    vectors = [table[:, 1], table[2, :7]] * 300  # more than a block

    def read():
        targets = {item.piece: memoryview(bytearray(item.nbytes)) for item in items}
        return (
            Capture(items, targets).finish(),
            Capture(items, {}).finish(),
            list(map(bytes, targets.values())),
            bytes(joined_bytes(vectors)),
        )

    expected, reserve, module = read(), reserve_of(table.device), torch.get_device_module(kind)
    module.reset_peak_memory_stats()
    before = module.memory_allocated()
    with reserve.use():
        assert read() == expected
    assert module.max_memory_allocated() == before


@pytest.mark.parametrize("kind", STANDIN)
def test_the_sampler_sees_that_the_training_stream_hangs(kind):
    probe = stream_probe(device := torch.device(kind, 0))
    torch.accelerator.synchronize(device)
    with ThreadPoolExecutor(1) as pool:
        assert not pool.submit(probe).result()
        torch.ops.standin.set_hung(True)
        try:
            assert pool.submit(probe).result()
        finally:
            torch.ops.standin.set_hung(False)
