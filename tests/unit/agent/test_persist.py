"""The drain itself, on a real folder: replicas, withdrawn chunks, a removed folder, and what a
start in progress puts off.
"""

from __future__ import annotations

import math
import queue
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest

from tests.rigs.fake_trainer import pieces_of
from tests.rigs.persist_jobs import LocalJob, job_of, save
from tests.rigs.waiting import wait_until
from unbroken.agent.channel import encode
from unbroken.agent.folder import RunFolder
from unbroken.agent.peer_messages import CopyPart
from unbroken.agent.persist import Persister, Poisoned, persist
from unbroken.checkpoint.committer import LiveJournal
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.core.errors import CheckFailed, Damaged, SaveFailed, Transient, describe
from unbroken.core.journal.records import EventRecord, RootRecord, SlotIndex, StepRecord
from unbroken.core.ports import SystemClock, SystemNonces, arm
from unbroken.core.protocol.messages import Begin, Failed, NeedSlots, Opened, Rules
from unbroken.health.network.routes import Routes
from unbroken.snapshot.slot_table import SlotTable, SnapshotId
from unbroken.snapshot.slots import Slot
from unbroken.store.logs.journal import read_journal
from unbroken.store.packs import deltas


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[RunFolder]:
    made = RunFolder(str(tmp_path / "run"), SystemClock(), SystemNonces())
    yield made
    made.close()
    for name in ("drain.written", "drain.before_commit", "store.delete"):
        arm(name, None)


def open_run(folder: RunFolder, **options: int) -> LiveJournal:
    plan = folder.begin(
        Begin(world_size=2, resume="auto", options=dict(options)),
        [],
        witnessed=False,
        last_applied=None,
    )
    return folder.opened(
        Opened(generation=plan.generation, step=plan.step, loaded_root=plan.state_root)
    )


def steps(folder: RunFolder) -> list[int]:
    return [commit.step for commit in folder.repository.visible()]


def test_a_node_whose_plan_has_no_room_makes_no_peer_copy(folder: RunFolder) -> None:
    job = job_of(folder, open_run(folder), 0, {"/w": b"1"})
    table, snapshot = SlotTable(), SnapshotId.of(job.cut)
    table.give(0, NeedSlots(size_bytes=4096, num=1, keeps_copies=False))
    table.partial_cuts, table.find = lambda: [job.cut], lambda _: job.slots
    job.memory.update(table)
    job.memory.start_copy(CopyPart(snapshot, tuple(job.parts), 0, 1e9), Routes())
    wait_until(lambda: job.memory.is_copy_done(snapshot), "the copy has ended")
    assert "memory plan has no room" in job.memory.take_events()[0].facts["reason"]
    table.close()


def test_ranks_without_logical_pieces_are_no_divergence(folder: RunFolder) -> None:
    save(job_of(folder, open_run(folder), 0, {"/w": b"1"}, {}), folder)
    assert steps(folder) == [0]


@pytest.mark.parametrize(
    "other", [{"/w": b"2"}, {"/w": b"11"}, {"/w": b"1", "/more": b"x"}, {"/less": b"1"}]
)
def test_every_difference_between_replicas_is_named(
    folder: RunFolder, other: dict[str, bytes]
) -> None:
    with pytest.raises(CheckFailed, match=r"diverged at step 0.*/\w+ \(ranks 1\)"):
        save(job_of(folder, open_run(folder), 0, {"/w": b"1"}, other), folder)
    assert steps(folder) == []


def weights(value: float) -> dict[str, bytes]:
    return {"/model/parameters/w": np.array([1.0, value], dtype="<f4").tobytes()}


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_what_is_poisoned_is_not_committed_and_named(folder: RunFolder, value: float) -> None:
    live = open_run(folder)
    job = job_of(folder, live, 0, weights(value), weights(value))
    with pytest.raises(
        Poisoned,
        match=(
            r"state of step 0 is poisoned: /model/parameters/w holds "
            rf"{'NaN' if value != value else 'inf'}"
        ),
    ):
        save(job, folder)
    assert steps(folder) == []
    save(job_of(folder, live, 0, weights(0.0), weights(0.0)), folder)
    assert steps(folder) == [0]


def test_who_asks_for_it_gets_poisoned_checkpoints(folder: RunFolder) -> None:
    folder.begin(
        Begin(world_size=2, resume="auto", rules=Rules(allow_nonfinite=True)),
        [],
        witnessed=False,
        last_applied=None,
    )
    live = folder.opened(Opened(generation=0, step=0, loaded_root=""))
    save(job_of(folder, live, 0, weights(math.nan), weights(math.nan)), folder)
    assert steps(folder) == [0]


def test_I4_a_slot_overwritten_during_the_drain_voids_it(folder: RunFolder) -> None:
    job = job_of(folder, open_run(folder), 0, {"/w": b"1"}, {"/w": b"1"})
    arm("drain.written", job.slots[1].free)
    with pytest.raises(SaveFailed, match="discarded while"):
        save(job, folder)
    assert steps(folder) == []


def test_I3_a_slot_whose_index_is_damaged_is_not_committed(folder: RunFolder) -> None:
    job = job_of(folder, open_run(folder), 0, {"/w": b"1"}, {"/w": b"1"})
    with open(f"/proc/self/fd/{job.slots[0].fd}", "r+b") as file:
        file.seek(4096 + 5)
        file.write(b"#")
    with pytest.raises(Damaged, match="rank 0, generation 0, step 0"):
        save(job, folder)
    assert steps(folder) == []


def test_chunks_withdrawn_during_a_write_are_written_anew(folder: RunFolder) -> None:
    live = open_run(folder)
    state = {"/w": b"w" * 200_000}
    save(job_of(folder, live, 0, state, state), folder)
    repository = folder.repository
    pack = repository.manifests(repository.visible()[0])[0].chunks[0].pack

    def condemn() -> None:
        arm("drain.written", None)
        repository.condemn(0, 0, [pack], "bit rot", writer=folder.writer, clock=folder.clock)

    live.add([StepRecord(step=1, units=(), num_samples=0, loss="0" * 16, clock=(), time_s=0.0)])
    arm("drain.written", condemn)
    save(job_of(folder, live, 1, state, state), folder)
    assert steps(folder) == [1]
    assert pack not in {
        chunk.pack for chunk in repository.manifests(repository.visible()[0])[0].chunks
    }
    records = [
        line.record for line in read_journal(repository.tier, "main", 0, live.generation.nonce)
    ]
    assert len([record for record in records if isinstance(record, RootRecord)]) == 2
    assert repository.verify().ok


def test_a_write_that_never_gets_through_fails_in_the_end(folder: RunFolder) -> None:
    def strike() -> None:
        raise Transient("try again")

    arm("drain.before_commit", strike)
    with pytest.raises(Transient):
        save(job_of(folder, open_run(folder), 0, {}, {}), folder)
    assert steps(folder) == []


def test_nothing_is_written_into_a_removed_run_folder(folder: RunFolder) -> None:
    job = job_of(folder, open_run(folder), 0, {"/w": b"1"}, {"/w": b"1"})
    shutil.rmtree(folder.directory)
    with pytest.raises(SaveFailed, match="removed"):
        save(job, folder)
    assert not Path(folder.directory).exists()


def test_I2_nothing_is_removed_while_a_start_is_in_progress(folder: RunFolder) -> None:
    live = open_run(folder, keep=1)
    for step in (0, 1):
        save(job_of(folder, live, step, {"/w": b"%d" % step}, {"/w": b"%d" % step}), folder)
    assert steps(folder) == [1]
    plan = folder.begin(Begin(world_size=2, resume="auto"), [], witnessed=False, last_applied=1)
    save(job_of(folder, live, 2, {"/w": b"2"}, {"/w": b"2"}), folder)
    assert steps(folder) == [1, 2]
    folder.opened(Opened(generation=plan.generation, step=plan.step, loaded_root=plan.state_root))
    assert steps(folder) == [1]


@contextmanager
def stuck_deletion() -> Iterator[threading.Event]:
    """Deletions hang within the block. The event is set by the first."""
    begun, go_on = threading.Event(), threading.Event()

    def hang() -> None:
        begun.set()
        go_on.wait(20)

    arm("store.delete", hang)
    try:
        yield begun
    finally:
        go_on.set()
        arm("store.delete", None)


def test_I2_I11_neither_a_report_nor_a_checkpoint_nor_a_start_waits_for_deletion(
    folder: RunFolder,
) -> None:
    live, outcomes = open_run(folder, keep=1), queue.SimpleQueue()
    persister = Persister(folder, outcomes.put)
    persister.start()
    with stuck_deletion() as begun:
        for step in range(4):
            persister.submit(job_of(folder, live, step, {"/w": b"%d" % step}, {"/w": b"%d" % step}))
            assert outcomes.get(timeout=10).state_root
            assert steps(folder) == [step]
        assert begun.wait(10) and folder.remover.is_busy
        assert (
            folder.begin(
                Begin(world_size=2, resume="auto", options={"keep": 1}),
                [],
                witnessed=False,
                last_applied=3,
            ).step
            == 3
        )
        assert len(folder.repository.tier.list("packs")) == 4
    assert persister.stop(10) and folder.remover.wait(10)
    assert len(folder.repository.tier.list("packs")) == 1
    assert folder.repository.verify().ok


def test_I2_deletion_ends_when_the_folder_is_released(folder: RunFolder) -> None:
    live = open_run(folder, keep=1)
    tier = folder.repository.tier
    for step in range(3):
        persist(
            job_of(folder, live, step, {"/w": b"%d" % step}, {"/w": b"%d" % step}),
            folder,
            NodeWriter.of(folder.repository),
        )
    releasing = threading.Thread(target=folder.release)
    with stuck_deletion() as begun:
        folder.remover.start(print)
        assert begun.wait(10)
        releasing.start()
        with folder.remover._changed:
            assert folder.remover._changed.wait_for(lambda: folder.remover._cancellations, 10)
    releasing.join(10)
    assert (len(tier.list("manifests")), len(tier.list("packs"))) == (2, 3)


def test_an_error_of_any_length_fits_into_a_message() -> None:
    error = ValueError("\0" * 1_000_000)
    error.__cause__ = OSError("\1" * 1_000_000)
    text = describe(error)
    assert text.startswith("ValueError: \0") and "caused by OSError: \1" in text
    encode(Failed(step=0, generation=0, text=text))


def drifting(step: int) -> dict[str, bytes]:
    """A parameter large enough for chunks of its own, which moves a little from step to step."""
    rng = np.random.default_rng(1)
    return {
        "/model/parameters/w": (rng.standard_normal(100_000) * (1 + 1e-4 * step))
        .astype("<f4")
        .tobytes()
    }


def open_differences(folder: RunFolder) -> LiveJournal:
    folder.begin(
        Begin(world_size=2, resume="auto", rules=Rules(full_steps=1000)),
        [],
        witnessed=False,
        last_applied=None,
    )
    return folder.opened(Opened(generation=0, step=0, loaded_root=""))


def events(folder: RunFolder, live: LiveJournal) -> dict[str, str]:
    live.sync()
    records = [
        line.record
        for line in read_journal(folder.repository.tier, "main", 0, live.generation.nonce)
    ]
    return {
        record.name: record.facts["reason"]
        for record in records
        if isinstance(record, EventRecord) and "reason" in record.facts
    }


def restored(folder: RunFolder) -> dict[str, bytes]:
    """The logical pieces of the newest checkpoint, which has to be a difference."""
    commit = folder.repository.visible()[-1]
    assert commit.kind == "incremental" and folder.repository.verify().ok
    (manifest,) = folder.repository.manifests(commit)
    return {
        s.piece.pointer: bytes(data)
        for s, data in folder.repository.read_pieces(manifest, manifest.pieces)
        if s.rank is None
    }


def write_into(slot: Slot, offset: int, data: bytes) -> None:
    """As a stray write of a trainer would: it has the memory mapped writable."""
    with open(f"/proc/self/fd/{slot.fd}", "r+b") as file:
        file.seek(slot.size_bytes - offset)
        file.write(data)


def two_steps(
    folder: RunFolder, meddle: Callable[[LocalJob], None]
) -> tuple[LiveJournal, list[str]]:
    """A committed cut, something that happens to its slots, and the next one; the journal, and what
    was read of packs meanwhile.
    """
    live = open_differences(folder)
    last = job_of(folder, live, 0, drifting(0), drifting(0))
    writer = NodeWriter.of(folder.repository)
    save(last, folder, writer)
    meddle(last)
    read: list[str] = []
    tier = folder.repository.tier
    plain = tier.reading  # type: ignore[attr-defined]
    tier.reading = lambda path: (read.append(path), plain(path))[1]  # type: ignore[attr-defined]
    save(job_of(folder, live, 1, drifting(1), drifting(1)), folder, writer)
    del tier.reading  # type: ignore[attr-defined]
    assert restored(folder) == drifting(1)
    return live, read


def test_the_slots_of_the_cut_before_are_what_differences_are_made_from(folder: RunFolder) -> None:
    live, read = two_steps(folder, lambda last: None)
    assert not read and "memory_altered" not in events(folder, live)


@pytest.mark.parametrize("num_bytes", [1, 50_000])
def test_I3_a_slot_altered_after_its_commit_is_no_base_and_that_is_said(
    folder: RunFolder, num_bytes: int
) -> None:
    live, read = two_steps(
        folder, lambda last: write_into(last.slots[0], 200_000, b"\x55" * num_bytes)
    )
    assert read, "the store has it"
    assert events(folder, live)["memory_altered"].endswith(
        "of step 0 no longer matches its checkpoint: /model/parameters/w"
    )


@pytest.mark.parametrize("how", ["taken", "rewritten", "closed"])
def test_a_slot_that_is_not_there_any_more_is_no_base_and_nothing_is_said(
    folder: RunFolder, how: str
) -> None:
    def meddle(last: LocalJob) -> None:
        slot = last.slots[0]
        if how == "closed":
            return slot.close()
        slot.claim()
        placed, data = pieces_of(drifting(7), {"/rng": b"0"})
        view = slot.begin(
            SlotIndex(generation=0, step=7, rank=0, world_size=2, milestone=False, pieces=placed)
        )
        view[: len(data) // 2] = data[: len(data) // 2]
        view.release()
        if how == "rewritten":
            slot.finish()

    live, read = two_steps(folder, meddle)
    assert read and "memory_altered" not in events(folder, live)


def test_a_slot_that_is_closed_during_the_drain_is_no_base_from_then_on(
    folder: RunFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its rank has been given a larger one meanwhile."""
    plain = deltas.Encoder.__init__

    def close_after_the_encoder_is_made(last: LocalJob) -> None:
        monkeypatch.setattr(
            deltas.Encoder, "__init__", lambda *args: plain(*args) or last.slots[0].close()
        )

    _, read = two_steps(folder, close_after_the_encoder_is_made)
    assert read
