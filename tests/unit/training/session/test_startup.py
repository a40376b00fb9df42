"""What is fixed at a run's birth, what is refused at its start, and what the user is told."""

from __future__ import annotations

import re
import shutil
import time
import warnings
from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from tests.rigs.idle_drivers import driver_of
from tests.rigs.step_rank import CPU, raw, stack_of
from tests.rigs.thread_exchange import all_ranks
from unbroken.core.errors import EnvironmentChanged, LayoutMismatch, Refused
from unbroken.core.ports import SystemClock
from unbroken.core.protocol.messages import Plan
from unbroken.health.doctor.capacity import Capacity
from unbroken.state.tree import rebuild
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.config import configure
from unbroken.training.live_state import LiveState, device_of
from unbroken.training.own_loops.own_data import OwnLoopData
from unbroken.training.progress import Counters
from unbroken.training.run_loop.data.loader import Batches, as_source
from unbroken.training.run_loop.run import refuse_sync_batch_norm
from unbroken.training.schedulers import refuse_metric_schedulers
from unbroken.training.session.banner import announce
from unbroken.training.session.context import RunContext
from unbroken.training.session.generation import Generation
from unbroken.training.session.options import adopt_options, new_run_options
from unbroken.training.snapshots.memory_plan import RankMemory, plan_memory
from unbroken.training.timing import latest_moments
from unbroken.worker.link import Stepped, tell


@pytest.fixture(autouse=True)
def threads() -> Iterator[None]:
    kept = torch.get_num_threads()
    yield
    torch.set_num_threads(kept)


def startup(exchange: Exchange | None = None, *, data_seed: int = 3, **options: Any) -> RunContext:
    """A start that has not begun: data of 40 samples, 8 per step."""
    source = as_source(Batches(TensorDataset(torch.zeros(40, 2)), global_batch=8, seed=data_seed))
    made = RunContext(
        "runs/x",
        configure("60s", "auto", options),
        driver_of(LiveState(stack_of(nn.Linear(2, 2), seed=9), source, CPU)),
        SimpleNamespace(monotonic=lambda: 1.4),
        began_s=1.0,
    )
    made.use_group(exchange or Exchange(CPU))
    return made


def born(**changed: Any) -> Plan:
    """The plan of a run that was born like `startup()`, but for the changes."""
    return Plan(
        generation=1,
        step=4,
        source="disk",
        stored_world_size=2,
        options=new_run_options(startup()) | changed,
    )


# -- birth facts -----------------------------------------------------------------------------------


def test_creation_options_are_the_arguments_or_good_defaults() -> None:
    facts = new_run_options(startup())
    assert (facts["units"], facts["seed"], facts["threads"], facts["reduce"], facts["grade"]) == (
        1,
        9,
        1,
        "ordered",
        "exact",
    )
    assert facts["data"]["global_batch"] == 8
    assert msgspec.json.decode(msgspec.json.encode(facts)) == facts, "they travel, and are stored"
    given = new_run_options(startup(units=4, threads=3, keep=7, reduce="ring"))
    assert (given["units"], given["threads"], given["keep"], given["reduce"]) == (4, 3, 7, "ring")
    three = all_ranks(3, lambda exchange: new_run_options(startup(exchange))["units"])
    assert three == [4] * 3


def test_a_resumed_run_keeps_what_it_was_created_with() -> None:
    made = startup()
    adopt_options(made, born(units=8, seed=77, threads=2))
    assert (made.settings.num_units, made.live.state.streams.seed, torch.get_num_threads()) == (
        8,
        77,
        2,
    )


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"units": 2}, "units: created with 8, now 2"),
        ({"seed": 5}, "seed: created with 77, now 5"),
        ({"threads": 4}, "threads: created with 2, now 4"),
        ({"reduce": "ring"}, "reduce: created with 'ordered', now 'ring'"),
    ],
)
def test_an_argument_that_contradicts_the_creation_options_is_refused_by_name(
    given: dict[str, Any], words: str
) -> None:
    made = startup(**given)
    seed = made.live.state.streams.seed
    with pytest.raises(LayoutMismatch, match=words) as caught:
        adopt_options(made, born(units=8, seed=77, threads=2))
    assert any(words in text for text in caught.value.mismatched)
    assert (made.settings.num_units, made.live.state.streams.seed) == (0, seed), (
        "nothing may have been taken over"
    )


def test_all_contradictions_are_listed_at_once() -> None:
    with pytest.raises(LayoutMismatch) as caught:
        adopt_options(startup(units=2, seed=5, threads=4), born(units=8, seed=77, threads=2))
    assert len(caught.value.mismatched) == 3
    adopt_options(startup(units=8, seed=77, threads=2), born(units=8, seed=77, threads=2))


def test_other_data_than_at_creation_are_refused() -> None:
    with pytest.raises(LayoutMismatch, match="seed"):
        adopt_options(startup(data_seed=4), born())


def test_a_folder_of_plain_checkpoints_is_no_run() -> None:
    with pytest.raises(Refused, match=r"checkpoints of a Store, not a run: use another folder"):
        adopt_options(
            startup(), Plan(generation=1, step=4, source="disk", options={"writer": "store"})
        )


def test_ring_keeps_its_world_size_and_equal_shares() -> None:
    ring = born(reduce="ring", units=4)
    all_ranks(2, lambda exchange: adopt_options(startup(exchange, reduce="ring"), ring))

    def other(exchange: Exchange) -> None:
        with pytest.raises(LayoutMismatch, match=r"world size: 2 at the checkpoint, now 4"):
            adopt_options(startup(exchange, reduce="ring"), ring)

    all_ranks(4, other)

    def uneven(exchange: Exchange) -> None:
        with pytest.raises(ValueError, match=r"units=4 .* equally"):
            adopt_options(
                startup(exchange, reduce="ring"),
                Plan(generation=0, step=0, source="fresh", options=ring.options),
            )

    all_ranks(3, uneven)


# -- what is collected -----------------------------------------------------------------------------


def test_the_position_in_the_data_is_counted_in_samples() -> None:
    items = startup().live.pieces(Counters(step=5, samples=40, applied=4, skipped=1))
    pieces = {i.piece.pointer: (i.piece, raw(i)) for i in items}
    assert rebuild(pieces, "/data") == {"step": 5, "consumed_samples": 40, "seed": 9}
    assert rebuild(pieces, "/counters") == {"step": 5, "samples": 40, "applied": 4, "skipped": 1}


def test_the_fact_sheet_says_what_is_compared_and_what_only_recorded() -> None:
    made = startup()
    made.record_facts(born())
    items = made.live.facts()
    roles = {i.piece.pointer.split("/")[1]: (i.piece.role, i.piece.scope) for i in items}
    assert roles == {
        "model": ("compared", "logical"),
        "environment": ("compared", "rank"),
        "options": ("recorded", "logical"),
        "hardware": ("recorded", "rank"),
        "naming": ("recorded", "logical"),
        "topology": ("recorded", "rank"),
        "layout": ("recorded", "logical"),
        "anomalies": ("compared", "logical"),
    }
    assert all(i.piece.captured == "start" for i in items)
    assert not {i.piece.pointer for i in items} & {
        i.piece.pointer for i in startup().live.pieces(Counters())
    }


def test_each_moment_is_the_last_ranks() -> None:
    def rank(exchange: Exchange) -> dict[str, float]:
        made = startup(exchange)
        made.moments = {"process": float(exchange.rank), "align": 10.0 - exchange.rank}
        return latest_moments(made.moments, made.connections, made.settings.clock)

    assert all_ranks(3, rank) == [{"process": 2.0, "align": 10.0}] * 3


# -- what the user is told -------------------------------------------------------------------------


MEMORY = plan_memory([RankMemory(slot_bytes=1 << 20, buffer_bytes=3 << 20)], 1 << 30)


@pytest.mark.checkpoints_only
def test_the_start_is_told_once_with_everything_that_limits_the_claim(
    capsys: pytest.CaptureFixture[str],
) -> None:
    def rank(exchange: Exchange) -> None:
        made = startup(exchange)
        made.change_settings(num_units=4)
        plan = Plan(
            generation=1,
            step=4,
            source="memory",
            options={"threads": 1},
            notes=("step 5 was damaged",),
        )
        differences = ("threads: 1 -> 2",) if exchange.rank else ()
        announce(
            made, Generation(plan, differences=differences, notes=("streams start anew",)), MEMORY
        )

    all_ranks(3, rank)
    err = capsys.readouterr().err
    assert err.splitlines()[:2] == [
        "unbroken: Resumed from step 4 (memory snapshot) in 0.4 s, from runs/x.",
        "unbroken: generation 1; 4 units per step on 3 ranks, 1 thread each",
    ]
    assert (
        "adds 5.1 MiB of host memory on this node (2.1 MiB for snapshots, 3.0 MiB for gradients; "
        "1.0 GiB available)" in err
    )
    assert err.endswith("unbroken: step 5 was damaged\nunbroken: streams start anew\n")


@pytest.mark.checkpoints_only
def test_what_the_host_must_have_is_told_and_a_lack_of_it_before_the_failure(
    capsys: pytest.CaptureFixture[str],
) -> None:
    made, plan = startup(), Plan(generation=0, step=0, source="fresh", options={"threads": 1})
    made.room = Capacity(
        available_bytes=2 << 20, held_bytes=1 << 20, free_bytes=9 << 20, stored_bytes=0
    )
    announce(made, Generation(plan), MEMORY)
    err = capsys.readouterr().err
    assert "unbroken: needs up to 4.0 MiB on disk for 4 checkpoints" in err
    assert "does not fit" not in err
    made.change_settings(num_units=1)
    announce(
        made,
        Generation(Plan(generation=1, step=4, source="memory", options={"threads": 1})),
        MEMORY,
    )
    assert len(capsys.readouterr().err.splitlines()) == 1, (
        "after a rollback, only the step is logged"
    )
    made = startup()
    made.room = Capacity(available_bytes=1 << 20, held_bytes=0, free_bytes=3 << 20, stored_bytes=0)
    announce(made, Generation(plan), plan_memory(MEMORY.ranks, 1 << 20))
    err = capsys.readouterr().err
    assert "needs up to 4.0 MiB on disk" in err
    assert "0 of 2 stay in memory, and 2.1 MiB are staged on disk" in err
    assert "WARNING: disk of the run: this does not fit: free space" in err


def test_peer_copies_are_part_of_the_memory_that_is_reported(
    capsys: pytest.CaptureFixture[str],
) -> None:
    plan = Plan(generation=0, step=0, source="fresh", options={"threads": 1})
    announce(startup(), Generation(plan), plan_memory(MEMORY.ranks, 1 << 30, peer_bytes=2 << 20))
    assert (
        "adds 7.1 MiB of host memory on this node (2.1 MiB for snapshots, 3.0 MiB for gradients, "
        "2.0 MiB for peer" in capsys.readouterr().err
    )
    announce(startup(), Generation(plan), plan_memory(MEMORY.ranks, 1 << 30, peer_bytes=1 << 30))
    assert "snapshots need 1.0 GiB of host memory, which do not fit" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("needs", "peer_bytes", "lose_at_most", "pause"),
    [
        (RankMemory(slot_bytes=112 * 10**9), 0, None, "84.0 min"),
        (RankMemory(slot_bytes=28 * 10**9), 28 * 10**9, None, "42.0 min"),
        (RankMemory(slot_bytes=28 * 10**9, frozen_bytes=112 * 10**9), 0, None, None),
        (RankMemory(slot_bytes=112 * 10**9), 0, "2h", None),
    ],
    ids=["large state", "peer copy", "frozen weights", "rare checkpoints"],
)
def test_a_local_disk_that_is_written_less_often_than_checkpoints_gets_a_warning(
    tmp_path, monkeypatch, capsys, needs, peer_bytes, lose_at_most, pause
):
    usage = shutil.disk_usage
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage(path)._replace(total=3840 * 10**9))
    monkeypatch.setenv("UNBROKEN_LOCAL_DISK", str(tmp_path / "not/created/yet"))
    made, plan = startup(), Plan(generation=0, step=0, source="fresh", options={"threads": 1})
    made.change_settings(config=configure(lose_at_most, None, {}))
    announce(made, Generation(plan), plan_memory([needs], 1 << 50, peer_bytes))
    said = capsys.readouterr().err
    assert f"only every {pause}" in said if pause else "UNBROKEN_LOCAL_DISK" not in said


def test_what_the_script_does_not_show_is_told(capsys: pytest.CaptureFixture[str]) -> None:
    made = startup()
    made.change_settings(
        config=replace(
            made.config, origins=("keep=5 from UNBROKEN_KEEP", "units=2 from /a/unbroken.toml:3")
        )
    )
    announce(
        made, Generation(Plan(generation=0, step=0, source="fresh", options={"threads": 1})), MEMORY
    )
    assert (
        "unbroken: keep=5 from UNBROKEN_KEEP, units=2 from /a/unbroken.toml:3\n"
        in capsys.readouterr().err
    )


def test_I10_a_fresh_start_says_that_it_is_one(capsys: pytest.CaptureFixture[str]) -> None:
    announce(
        startup(),
        Generation(Plan(generation=0, step=0, source="fresh", options={"threads": 1})),
        MEMORY,
    )
    assert "Starting a new run in runs/x." in capsys.readouterr().err


@pytest.mark.checkpoints_only
def test_a_followed_loop_gets_one_sentence(capsys):
    made = startup()
    made.live.source = OwnLoopData({}, per_step=1)
    config = replace(made.config, origins=("keep=3 from UNBROKEN_KEEP",))
    made.change_settings(config=config, is_followed=True)
    made.room = Capacity(available_bytes=2 << 20, held_bytes=0, free_bytes=9 << 20, stored_bytes=0)
    announce(made, Generation(Plan(generation=3, step=12, source="disk")), MEMORY)
    assert capsys.readouterr().err.splitlines() == [
        "unbroken: Resumed from step 12 (checkpoint) in 0.4 s, from runs/x, with a checkpoint "
        "every 60 s."
    ]


@pytest.mark.checkpoints_only
def test_a_restart_is_timed_from_its_failure_until_the_next_step(links, capsys):
    def first_line():
        made = startup()
        made.has_logged_settings = True
        announce(made, Generation(Plan(generation=3, step=12, source="memory")), MEMORY)
        return capsys.readouterr().err.splitlines()[0].removeprefix("unbroken: ")

    links.launch.failed_s = time.time() - 3300
    assert re.fullmatch(
        r"Resumed from step 12 \(memory snapshot\), 33\d\d s after the failure\.", first_line()
    )
    tell(Stepped())
    assert first_line() == "Resumed from step 12 (memory snapshot) in 0.4 s."


def test_I13_each_difference_is_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    generation = Generation(
        Plan(generation=1, step=4, source="disk", options={"threads": 1}),
        differences=("a: 1 -> 2", "b: 3 -> 4"),
    )
    with pytest.warns(EnvironmentChanged) as caught:
        announce(startup(), generation, MEMORY)
    assert [str(w.message).rpartition("may differ: ")[2] for w in caught] == [
        "a: 1 -> 2",
        "b: 3 -> 4",
    ]
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        announce(
            startup(),
            Generation(Plan(generation=1, step=4, source="disk", options={"threads": 1})),
            MEMORY,
        )


def test_what_was_never_opened_can_be_closed() -> None:
    source = as_source(Batches(TensorDataset(torch.zeros(8)), global_batch=4))
    made = RunContext(
        "x",
        configure("60s", "auto", {}),
        driver_of(LiveState(stack_of(nn.Linear(1, 1)), source, CPU)),
        SystemClock(),
    )
    made.connections.close()
    made.connections.close()


# -- what is refused -------------------------------------------------------------------------------


def test_the_device_is_that_of_the_parameters() -> None:
    assert device_of({"a": nn.ReLU(), "b": nn.Linear(1, 1, device="meta")}) == torch.device("meta")
    with pytest.raises(ValueError, match="no parameters"):
        device_of({"": nn.ReLU()})
    with pytest.raises(ValueError, match="no parameters"):
        device_of({})


@pytest.mark.parametrize("model", [lambda x: x, "gpt", nn.Linear, [nn.Linear(1, 1)]])
def test_what_is_no_module_is_refused_by_its_type(model: Any) -> None:
    with pytest.raises(TypeError, match=r"model.*torch\.nn\.Module"):
        device_of({"": model})


def test_synchronised_statistics_are_refused_by_name_with_the_remedy() -> None:
    model = nn.Sequential(nn.Linear(1, 1), nn.Sequential(nn.SyncBatchNorm(1)))
    with pytest.raises(Refused, match=r"^1\.0 is SyncBatchNorm.*use BatchNorm"):
        refuse_sync_batch_norm({"": model})
    with pytest.raises(Refused, match=r"^the model is SyncBatchNorm"):
        refuse_sync_batch_norm({"": nn.SyncBatchNorm(1)})
    refuse_sync_batch_norm({"": nn.BatchNorm1d(1)})


def test_a_scheduler_that_needs_a_metric_is_refused_with_the_remedy() -> None:
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters())
    refuse_metric_schedulers({"": torch.optim.lr_scheduler.StepLR(optimizer, 1)})
    with pytest.raises(TypeError, match=r"extras={'plateau': scheduler}"):
        refuse_metric_schedulers({"a": torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)})


def test_grades_that_limit_the_claim_are_explained(capsys: pytest.CaptureFixture[str]) -> None:
    made = startup()
    loader = torch.utils.data.DataLoader(TensorDataset(torch.zeros(8)), batch_size=2)
    made.live.source = as_source(loader, units=2)
    announce(
        made, Generation(Plan(generation=0, step=0, source="fresh", options={"threads": 1})), MEMORY
    )
    assert "exact resume is limited: this loader keeps its own order" in capsys.readouterr().err


@pytest.mark.parametrize("by_launcher", [False, True])
def test_variables_that_nothing_reads_are_told_at_every_start(
    by_launcher: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Once: under a launcher by that."""
    monkeypatch.setenv("UNBROKEN_KEEEP", "5")
    if by_launcher:
        monkeypatch.setenv("UNBROKEN_LAUNCH_FILE", "x")
    announce(
        startup(),
        Generation(Plan(generation=0, step=0, source="fresh", options={"threads": 1})),
        MEMORY,
    )
    told = "WARNING: unknown environment variable UNBROKEN_KEEEP (did you mean UNBROKEN_KEEP?)\n"
    assert (told in capsys.readouterr().err) is not by_launcher


def test_a_restart_says_how_many_steps_it_repeats(capsys):
    made = startup()
    announce(
        made,
        Generation(
            Plan(generation=1, step=21, last_step=33, source="disk", options={"threads": 1})
        ),
        MEMORY,
    )
    assert "unbroken: Repeating 12 steps, up to step 33.\n" in capsys.readouterr().err
