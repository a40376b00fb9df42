"""The parts of the verl integration that need neither verl nor Ray."""

import torch

from unbroken.integrations.ray.standstill import BUSY_FLOOR_S, IDLE_FLOOR_S, Standstill
from unbroken.integrations.verl.batches import FOLDER, KeptBatches
from unbroken.integrations.verl.own_files import open_after
from unbroken.store.tiers.disk import DiskTier


def in_second_rollout(first_s, timeout_s=None):
    standstill = Standstill(timeout_s)
    standstill.mark("rollout")
    assert not standstill.is_overdue_after(first_s, is_busy=False)
    standstill.mark("update")
    standstill.mark("rollout")
    return standstill


def test_a_rollout_may_take_ten_times_as_long_as_the_last_without_a_response():
    standstill = in_second_rollout(600)
    assert not standstill.is_overdue_after(6000, is_busy=False)
    assert standstill.is_overdue_after(7000, is_busy=False)


def test_each_response_is_progress():
    standstill = in_second_rollout(1)
    assert standstill.is_overdue_after(IDLE_FLOOR_S + 1, is_busy=False)
    standstill.mark("rollout", 1)
    assert not standstill.is_overdue_after(IDLE_FLOOR_S, is_busy=False)


def test_an_actor_that_computes_gets_longer_but_not_for_ever():
    standstill = in_second_rollout(1)
    assert not standstill.is_overdue_after(BUSY_FLOOR_S, is_busy=True)
    assert standstill.is_overdue_after(1, is_busy=True)


def test_the_users_limit_holds_for_an_actor_that_spins():
    standstill = in_second_rollout(1, timeout_s=20.0)
    assert not standstill.is_overdue_after(20, is_busy=True)
    assert standstill.is_overdue_after(1, is_busy=True)


def test_only_an_intact_batch_of_that_step_comes_back(tmp_path):
    batches = KeptBatches(DiskTier(str(tmp_path)))
    assert batches.keep(3, "generated", {"rows": [torch.arange(3)]})
    assert batches.read(3, "generated")["rows"][0].tolist() == [0, 1, 2]
    assert batches.read(3, "trained") is batches.read(30, "generated") is None
    (path,) = (tmp_path / FOLDER).iterdir()
    path.chmod(0o600)
    path.write_bytes(path.read_bytes()[:-1] + b"\1")
    assert batches.read(3, "generated") is None


def test_a_batch_that_cannot_be_stored_costs_one_warning(tmp_path, capsys):
    batches = KeptBatches(DiskTier(str(tmp_path)))
    assert not any(batches.keep(step, "generated", {"image": object()}) for step in (1, 2))
    assert capsys.readouterr().err.count("rollouts are not kept") == 1


def test_the_file_log_loses_only_the_rows_that_come_again(tmp_path):
    path = tmp_path / "log.jsonl"
    path.write_bytes(b'{"step":0}\n{"step":1}\n{"step":2}\n{"st')
    with open_after(path, 1) as log:
        log.write(b"next")
    assert path.read_bytes() == b'{"step":0}\n{"step":1}\nnext'


def test_a_new_step_keeps_only_what_the_last_early_snapshot_needs(tmp_path):
    batches = KeptBatches(DiskTier(str(tmp_path)))
    names = [(2, "trained"), (3, "generated"), (3, "trained"), (4, "generated")]
    for name in names:
        batches.keep(*name, {"rows": []})
    batches.discard_unneeded(3)
    assert [name for name in names if batches.read(*name)] == [(3, "trained")]


def test_the_batch_that_a_restart_has_used_stays_for_its_checkpoint(tmp_path):
    KeptBatches(DiskTier(str(tmp_path))).keep(2, "trained", {"rows": [2]})
    for _ in range(2):
        batches = KeptBatches(DiskTier(str(tmp_path)))
        assert batches.resume(2) == {"rows": [2]}
        for step in (3, 4):
            batches.keep(step, "trained", {"rows": [step]})
            batches.discard_unneeded(step)
        assert batches.read(3, "trained") is None
    batches.discard()
    assert batches.read(2, "trained") is None
