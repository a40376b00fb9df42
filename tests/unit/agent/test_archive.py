"""The cold tier: old milestones leave the folder, and every reader still finds them."""

import contextlib
import errno
import itertools
import os
import shutil
import signal
from functools import partial

import pytest
import torch
from torch import nn

import unbroken
from tests.rigs.commands import run_command
from tests.rigs.paths import ROOT
from tests.rigs.tiny_run import agent_pid, end_agent, flip, kill
from tests.rigs.waiting import wait_until
from unbroken.agent.write_gate import StorageFailed
from unbroken.core.errors import NoCheckpoint, Refused, SaveFailed, UnbrokenError
from unbroken.core.host import mounts
from unbroken.core.ports import arm
from unbroken.store.copies.archived import read_archived
from unbroken.store.copies.identity import require_separate, why_not_archive
from unbroken.store.tiers.disk import DiskTier

pytestmark = [
    pytest.mark.usefixtures("runtime"),
    pytest.mark.filterwarnings("ignore::unbroken.CheckpointWarning"),
]


class Training:
    """Each step is a milestone, and begins once the agent has done what it can with the others."""

    def __init__(self, tmp_path, archive):
        self.run, self.copy = tmp_path / "run", tmp_path / "copy"
        self.options = {"copy_to": str(self.copy), "archive": archive, "keep": 1, "copy_keep": 1}

    def train(self, steps, is_done=None, **options):
        torch.manual_seed(0)
        model = nn.Linear(256, 256)
        optimizer = torch.optim.AdamW(model.parameters())
        options = self.options | {"milestone_every": 1} | options
        run = unbroken.follow(self.run, model=model, optimizer=optimizer, **options)
        for step in run.steps(steps):
            if step > 1:
                wait_until(partial(is_done or self.has_listed, step - 1), "it is archived")
            loss = model(torch.randn(8, 256)).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            torch.save(model.weight.detach(), self.run.with_name(f"weight-{step + 1}"))
            run.step(loss)
        run.close()
        return self

    def trained(self, step):
        return torch.load(self.run.with_name(f"weight-{step}"))

    def listed(self):
        return {one.commit.step: one.commit for one in read_archived(self.tier, "main").values()}

    def has_listed(self, step):
        return step in self.listed()

    def has_quantised(self, step):
        return step < 2 or getattr(self.listed().get(step - 1), "kind", "") == "quantised"

    @property
    def tier(self):
        return DiskTier(str(self.run))

    def archived(self):
        return [one.step for one in unbroken.open(self.run).steps() if one.archived_in]

    def weight_at(self, step, place=None, **options):
        pointer = "/model/parameters/weight"
        return unbroken.open(self.run, place or "main").load(step, [pointer], **options)[pointer]


@pytest.fixture
def exact(tmp_path):
    return Training(tmp_path, "exact").train(6)


def test_old_milestones_leave_the_folder_and_are_listed_loaded_and_exported(exact, tmp_path):
    assert exact.archived()[:3] == [1, 2, 3] and 6 not in exact.archived()
    assert [one.step for one in unbroken.open(exact.run).steps()] == [1, 2, 3, 4, 5, 6]
    assert unbroken.open(exact.run).stored_bytes() < unbroken.open(exact.copy).stored_bytes() * 0.6
    assert torch.equal(exact.weight_at(2), exact.trained(2))
    run_command("export", f"{exact.run}@3", "--to", tmp_path / "3.pt", "--format", "torch")
    assert torch.equal(torch.load(tmp_path / "3.pt")["model"]["weight"], exact.trained(3))
    assert f"milestones archived in file://{exact.copy}" in run_command("ls", exact.run).stdout
    assert "\narchive " in run_command("status", exact.run).stdout
    assert unbroken.open(exact.run).certify().certified

    shutil.rmtree(exact.copy)
    with pytest.raises(NoCheckpoint, match=r"step 2 is archived in .*copy, which cannot be read"):
        exact.weight_at(2)


def test_a_branch_and_going_back_fetch_an_archived_milestone(exact):
    unbroken.open(exact.run).branch(2, "side")
    assert torch.equal(exact.weight_at(2, "side"), exact.trained(2))
    assert unbroken.open(exact.run, "side").verify().ok

    expected = exact.trained(4)
    exact.train(4, bool, start_from=f"{exact.run}@1")
    assert [one.step for one in unbroken.open(exact.run).steps()][-1] == 4
    assert torch.equal(exact.trained(4), expected)


def test_a_copy_that_does_not_read_back_is_replaced_before_the_milestone_leaves(tmp_path):
    training = Training(tmp_path, "exact")

    training.train(2, bool, archive="off")
    for path in (training.copy / "packs").rglob("*.pack"):
        flip(path, os.path.getsize(path) // 2)
    training.train(6)
    assert 1 in training.archived()
    assert torch.equal(training.weight_at(1), training.trained(1))


def test_a_milestone_is_saved_although_the_agent_has_just_gone(tmp_path):
    training = Training(tmp_path, "exact")

    def lose_agent(*_):
        if (tmp_path / "weight-2").exists() and not (tmp_path / "weight-3").exists():
            end_agent(training.run)

    arm("step.applied", lose_agent)
    try:
        with pytest.warns(unbroken.SaveWarning):
            training.train(4, bool, milestone_every=2)
    finally:
        arm("step.applied", None)
    assert [one.step for one in unbroken.open(training.run).steps() if one.milestone] == [2, 4]


@pytest.mark.long
def test_a_milestone_that_dies_with_its_agent_is_trained_again(tmp_path):
    training, agents = Training(tmp_path, "exact"), []

    def lose_agent(step):
        if step == 1:
            agents.append(agent_pid(training.run))
            os.kill(agents[0], signal.SIGSTOP)
        elif step == 2:
            kill(agents[0], signal.SIGKILL)
        return True

    with pytest.warns(unbroken.SaveWarning), pytest.raises(unbroken.StepLost, match="of step 3"):
        training.train(6, lose_agent, milestone_every=3)
    training.train(6, bool, milestone_every=3)
    assert [one.step for one in unbroken.open(training.run).steps() if one.milestone] == [3, 6]


def test_without_the_option_every_milestone_stays(tmp_path):
    training = Training(tmp_path, "off").train(4, bool)
    assert not training.archived() and len(unbroken.open(training.run).steps()) == 4
    with pytest.raises(ValueError, match="set copy_to as well"):
        training.train(5, copy_to=None, archive="int7")


def test_old_milestones_are_quantised_in_the_copy_and_the_newest_stays_exact(tmp_path):
    training = Training(tmp_path, "int7")
    # The end may leave three exact milestones, and the files of an interrupted quantisation.
    training.train(12, training.has_quantised)
    there = unbroken.open(training.copy)
    assert [one.kind for one in there.steps()][:9] == 9 * ["quantised"]
    assert there.steps()[-1].kind == "full" and there.verify().ok
    assert there.stored_bytes() < 0.6 * sum(one.size_bytes for one in there.steps())

    error = (training.weight_at(4, allow_lossy=True) - training.trained(4)).abs().max()
    assert 0 < error / training.trained(4).abs().max() <= there.steps()[3].loss.weights.largest
    with pytest.raises(Refused, match="allow_lossy"):
        training.weight_at(4)
    with pytest.raises(Refused, match=r"UNBROKEN_START_FROM=(\S+)@4 and UNBROKEN_ALLOW_LOSSY=1"):
        unbroken.open(training.run).branch(4, "side")
    anew = Training(tmp_path / "anew", "off")
    anew.train(0, start_from=f"{training.run}@4", allow_lossy=True)
    assert torch.equal(anew.weight_at(0), training.weight_at(4, allow_lossy=True))


def test_the_golden_list_is_read():
    listed = read_archived(DiskTier(str(ROOT / "tests/golden/archive")), "main")
    assert [(key, one.commit.kind) for key, one in listed.items()] == [
        ((1, 0), "quantised"),
        ((2, 0), "full"),
    ]
    assert {one.url for one in listed.values()} == {"s3://bucket/run"}


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space"), StorageFailed("No margin")])
def test_milestones_that_meet_an_outage_are_written_after_it(tmp_path, error):
    training, failures = Training(tmp_path, "off"), iter(range(3))

    def fill_disk():
        if next(failures, None) is not None:
            raise error

    def begin_outage(step):
        if step == 2:
            arm("drain.written", fill_disk)
        return True

    try:
        training.train(8, begin_outage, copy_to=None)
    finally:
        arm("drain.written", None)
    assert next(failures, None) is None
    for step in range(1, 9):
        assert torch.equal(training.weight_at(step), training.trained(step))
    assert unbroken.open(training.run).verify().ok


@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
def test_verify_names_a_milestone_that_was_never_stored(tmp_path):
    training, writes = Training(tmp_path, "off"), itertools.count()

    def fail_third():
        if next(writes) == 3:
            raise SaveFailed("the snapshot is gone")

    arm("drain.written", fail_third)
    try:
        training.train(6, bool, copy_to=None)
    finally:
        arm("drain.written", None)
    (lost,) = set(range(1, 7)) - {one.step for one in unbroken.open(training.run).steps()}
    report = unbroken.open(training.run).verify()
    assert not report.ok
    assert [place for place, _ in report.bad] == [f"main@{lost}"]


def test_milestones_stay_in_the_folder_while_the_url_leads_to_other_storage(exact, tmp_path):
    end_agent(exact.run)
    archived = exact.archived()
    exact.copy.rename(tmp_path / "unmounted")

    exact.train(11, lambda step: step < 7 or steps_in(exact.copy) >= {step})
    end_agent(exact.run)
    shutil.rmtree(exact.copy)
    (tmp_path / "unmounted").rename(exact.copy)
    assert exact.archived() == archived
    for step in range(1, 12):
        assert torch.equal(exact.weight_at(step), exact.trained(step))


def steps_in(place):
    with contextlib.suppress(UnbrokenError):
        return {one.step for one in unbroken.open(place).steps()}
    return set()


def test_the_run_folder_under_another_name_is_refused_as_a_copy(tmp_path):
    (tmp_path / "run").mkdir()
    (tmp_path / "mount").symlink_to("run")
    folder, mount, other = (DiskTier(str(tmp_path / name)) for name in ("run", "mount", "other"))
    with pytest.raises(Refused):
        require_separate(folder, mount)
    require_separate(folder, other)
    assert not os.listdir(tmp_path / "run")


def test_a_bare_mount_point_does_not_become_the_archive(tmp_path, monkeypatch):
    (tmp_path / "fstab").write_text(f"# backups\n\nserver:/b {tmp_path}/backup/ nfs rw 0 0\n")
    monkeypatch.setattr(mounts, "FSTAB", str(tmp_path / "fstab"))
    folder = DiskTier(str(tmp_path / "run"))
    assert why_not_archive(folder, DiskTier(f"{tmp_path}/backup/run"), "file:///backup/run")
    assert not why_not_archive(folder, DiskTier(f"{tmp_path}/backups/run"), "file:///backups/run")


def test_the_launcher_refuses_a_copy_inside_the_run_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("UNBROKEN_COPY_TO", f"file://{tmp_path}/run/backup")
    assert run_command("run", "--attach", tmp_path / "run", "--", "true").returncode == 2
    assert not (tmp_path / "run").exists()
