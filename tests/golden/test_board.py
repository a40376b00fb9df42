"""The stored form of what a job's launchers tell `status` and `certify`."""

from pathlib import Path

from tests.rigs.memory_tier import MemoryTier
from unbroken.core.restarts.board import Board
from unbroken.core.restarts.step_down import StepDown
from unbroken.store.logs.board import read_board

WRITTEN_S = 1_750_000_000


def test_a_stored_board_stays_readable_and_its_step_downs_outlast_the_launcher():
    tier = MemoryTier()
    tier.create(".launcher/000000000001", [Path(__file__).with_name("board.json").read_bytes()])
    step_downs = (StepDown("snapshots", "/data/run"),)
    assert read_board(tier, WRITTEN_S) == Board(
        time_s=WRITTEN_S,
        step_downs=step_downs,
        missing={0: "node0"},
        is_restarting=True,
        lacks_coordinator=True,
    )
    assert read_board(tier, WRITTEN_S + 3600) == Board(time_s=WRITTEN_S, step_downs=step_downs)


def test_a_stored_stop_outlasts_the_launcher():
    tier = MemoryTier()
    stored = Path(__file__).with_name("board_stopped.json").read_bytes()
    tier.create(".launcher/000000000001", [stored])
    assert read_board(tier, WRITTEN_S + 3600) == Board(time_s=WRITTEN_S, stopped_by="SIGTERM")
