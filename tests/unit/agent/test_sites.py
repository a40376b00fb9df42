"""I35: a copy has one writer, and a milestone leaves the folder only when the copy restores it."""

import json
import os
import shutil
from types import SimpleNamespace

import pytest

import unbroken
from tests.rigs import threaded_agents
from tests.rigs.commands import run_checked
from tests.rigs.paths import ROOT
from tests.rigs.site_person import Person
from tests.rigs.sites import WEIGHT, Job, SimulatedHosts, plain_weight
from tests.rigs.tiny_run import flip
from tests.rigs.waiting import wait_until
from unbroken.core.errors import NoCheckpoint, Permanent, Refused
from unbroken.store.copies.ownership import (
    Owner,
    PendingTakeover,
    read_owner,
    read_pending_takeover,
)
from unbroken.store.heads import Head, Heads, write_heads
from unbroken.store.tiers.disk import DiskTier

pytestmark = [
    pytest.mark.usefixtures("runtime"),
    pytest.mark.filterwarnings("ignore::unbroken.CheckpointWarning"),
    pytest.mark.filterwarnings("ignore:step .* was interrupted:unbroken.SaveWarning"),
]

SEEDS = range(*map(int, os.environ.get("SITE_SEEDS", "0:48").split(":")))
RATE, OTHER_RATE = 0.01, 0.02


@pytest.mark.matrix(quick=12)
@pytest.mark.parametrize("seed", SEEDS)
def test_I35_a_person_loses_no_milestone_and_mixes_up_no_training(seed, tmp_path, monkeypatch):
    Person(tmp_path, [f"file://{tmp_path}/{name}" for name in "xy"], seed, monkeypatch).live()


@pytest.fixture
def site(tmp_path, monkeypatch):
    """Starts jobs in the folders of `tmp_path`, by default with the copy `x`."""
    hosts, jobs = SimulatedHosts(monkeypatch), {}

    def url(name="x"):
        return f"file://{tmp_path}/{name}"

    def start(name, num_steps, rate=RATE, copy="x", **options):
        jobs[name] = Job(tmp_path / name, rate, url(copy), **options)
        return train(name, num_steps)

    def train(name, num_steps):
        for _ in range(num_steps):
            jobs[name].train()
            jobs[name].settle(jobs[name].url in hosts.cut_off)
        return jobs[name]

    def stop(name):
        job = jobs.pop(name)
        job.stop()
        threaded_agents.stop(tmp_path / name)
        hosts.live_pids.discard(job.agent._folder.writer.pid)

    yield SimpleNamespace(url=url, start=start, train=train, stop=stop, hosts=hosts)
    for name in list(jobs):
        stop(name)


def archived(folder):
    return {one.step: one.archived_in for one in unbroken.open(folder).steps() if one.archived_in}


def assert_restores(folder, steps):
    for step in steps:
        assert unbroken.open(folder).load(step, [WEIGHT])[WEIGHT].tolist() == plain_weight(
            RATE, step
        )


def news_of(job):
    wait_until(lambda: job.agent._copy_news._unalerted, "the agent has news of the copy")
    return list(job.agent._copy_news._unalerted)


def test_a_new_folder_is_refused_before_the_download_while_the_writer_lives(site, tmp_path):
    first = site.start("a", 3)
    with pytest.raises(Refused, match=rf"is the copy of {tmp_path}/a on .*unbroken failover"):
        site.start("b", 1)
    assert not (tmp_path / "b/run.json").exists()
    assert not site.train("a", 1).is_refused and not first.agent._copy_news._unalerted


def test_another_training_is_refused_until_the_person_fails_over(site, tmp_path, monkeypatch):
    site.start("a", 3)
    site.stop("a")
    files = DiskTier(str(tmp_path / "x")).list("")
    monkeypatch.setenv("UNBROKEN_IF_CHANGED", "continue")  # still exported, like the URL
    for copy in ("x", "y"):  # the download does not become the new training with a new URL
        with pytest.raises(Refused, match=r"copy of another training, at step 3: .*lr=0\.02"):
            site.start("b", 1, OTHER_RATE, copy)
    assert DiskTier(str(tmp_path / "x")).list("") == files

    run_checked("failover", site.url())
    assert site.start("b", 1, OTHER_RATE).step == 4
    assert read_owner(DiskTier(str(tmp_path / "x"))).folder == str(tmp_path / "b")
    assert read_pending_takeover(str(tmp_path / "b"), site.url()) is None


def test_a_replica_of_a_promoted_copy_is_not_handed_over_too(site):
    site.start("a", 1)
    site.stop("a")
    run_checked("failover", site.url())
    run_checked("replicate", site.url(), site.url("y"))
    with pytest.raises(Refused, match="copy of another training"):
        site.start("b", 1, OTHER_RATE, "y")


def test_the_same_training_takes_over_with_its_first_step_and_has_the_archive(site, tmp_path):
    site.start("a", 4)
    site.stop("a")
    site.start("b", 0).settle()
    assert read_owner(DiskTier(str(tmp_path / "x"))).folder == str(tmp_path / "a")
    site.train("b", 1)
    assert read_owner(DiskTier(str(tmp_path / "x"))).folder == str(tmp_path / "b")
    assert_restores(tmp_path / "b", range(1, 6))


def test_a_duplicate_needs_its_own_url_for_another_training_and_a_moved_folder_none(
    site, tmp_path, monkeypatch
):
    monkeypatch.setenv("UNBROKEN_IF_CHANGED", "settings")
    site.start("a", 2)
    site.stop("a")
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    with pytest.raises(Refused, match=r"To train on in .*/b, give it its own copy_to"):
        site.start("b", 1, OTHER_RATE)
    assert not site.start("b", 1, OTHER_RATE, "y").is_refused

    (tmp_path / "a").rename(tmp_path / "c")
    assert not site.start("c", 1, OTHER_RATE).is_refused


def test_a_guest_does_not_change_the_branch_that_the_copy_continues(site, tmp_path):
    site.start("a", 1)
    with pytest.raises(Refused, match="would leave its history"):
        write_heads(str(tmp_path / "b"), Heads(branches=(Head(run="anew"),)), site.url())
    assert not (tmp_path / "x/.heads").exists()


@pytest.mark.parametrize("is_duplicate", [False, True])
def test_the_remedy_for_another_training_keeps_what_the_folder_holds(site, tmp_path, is_duplicate):
    site.start("a", 2)
    site.stop("a")
    remedy = r"To train anew, use a new run folder and give the job its own copy_to\. To continue"
    if is_duplicate:  # it has checkpoints that no download has brought
        shutil.copytree(tmp_path / "a", tmp_path / "b")
        with pytest.raises(Refused, match=remedy):
            write_heads(str(tmp_path / "b"), Heads(branches=(Head(run="anew"),)), site.url())
    else:
        with pytest.raises(Refused):
            site.start("b", 1, OTHER_RATE)
        (tmp_path / "b/notes.txt").write_text("the person's own")
        with pytest.raises(Refused, match=remedy):
            site.start("b", 1, OTHER_RATE)
    assert site.start("c", 1, OTHER_RATE, "y").step == 1


def test_a_fenced_site_says_so_at_once_and_at_its_next_start(site, capfd):
    site.start("a", 2)
    run_checked("failover", site.url())
    (news,) = news_of(site.train("a", 1))
    assert news.is_refused and "was promoted at step 2" in news.reason
    site.stop("a")
    capfd.readouterr()
    site.start("a", 1)
    assert "trains on without a copy, because another has taken over" in capfd.readouterr().err


def test_an_old_backup_of_the_folder_does_not_hide_the_milestones_after_it(site, tmp_path):
    site.start("a", 1)
    site.stop("a")
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    site.start("a", 4)
    site.stop("a")
    site.hosts.cut_off.add(site.url())
    site.start("b", 1)
    site.hosts.cut_off.clear()
    assert site.train("b", 1).is_refused
    assert_restores(tmp_path / "a", range(1, 6))


def test_a_download_that_a_frozen_writer_overtakes_does_not_hide_its_milestone(site, tmp_path):
    first = site.start("a", 2)
    site.hosts.live_pids.remove(first.agent._folder.writer.pid)  # its lease seems to have expired
    site.start("b", 0)
    site.train("a", 3)
    assert 3 in archived(tmp_path / "a")
    assert site.train("b", 1).is_refused
    assert_restores(tmp_path / "a", range(1, 6))


@pytest.mark.parametrize("lost", ["run.json", "packs", "manifests"])
def test_a_released_milestone_stays_if_the_copy_has_lost_it_since(site, tmp_path, lost):
    site.start("a", 3, keep=2)
    assert archived(tmp_path / "a").keys() == {1}
    path = tmp_path / "x" / lost
    shutil.rmtree(path) if path.is_dir() else path.unlink()
    site.train("a", 4)
    assert_restores(tmp_path / "a", range(2, 8))
    assert {2, 3} <= archived(tmp_path / "a").keys(), "they leave once they are copied again"


def test_an_emptied_copy_is_told_and_verify_names_what_it_had(site, tmp_path):
    site.start("a", 3)
    shutil.rmtree(tmp_path / "x")
    job = site.train("a", 2)
    wait_until(lambda: len(news_of(job)) == 3, "all are told")
    emptied, *others = news_of(job)
    assert emptied.is_incomplete and "emptied" in emptied.reason
    assert "lacks the archived steps 1 and 2" in str(others)
    assert "milestones stay in the run folder" in str(others)
    assert archived(tmp_path / "a").keys() == {1, 2}
    report = json.loads(run_checked("verify", tmp_path / "a", "--json", code=1).stdout)
    assert [place for place, _ in report["bad"]] == [f"{site.url()}@1", f"{site.url()}@2"]


def test_verify_reads_the_archive_and_repair_names_it(site, tmp_path):
    site.start("a", 3)
    site.stop("a")
    assert "3 checkpoints, 2 of them archived" in run_checked("verify", tmp_path / "a").stdout
    repaired = run_checked("repair", tmp_path / "a", "--from", site.url())
    assert f"Not checked: the archived steps 1 and 2 in {site.url()}" in repaired.stdout

    run_checked("replicate", tmp_path / "a", site.url("y"))
    for path in (tmp_path / "x/packs").rglob("*.pack"):
        flip(path, path.stat().st_size // 2)
    assert f"{site.url()}@1" in run_checked("verify", tmp_path / "a", code=1).stdout
    run_checked("repair", site.url(), "--from", site.url("y"))
    run_checked("verify", tmp_path / "a")


def test_frozen_packs_are_uploaded_again_before_a_milestone_leaves(site, tmp_path, monkeypatch):
    site.start("a", 2)
    packs = list((tmp_path / "x/packs").rglob("*.pack"))
    # A link keeps the inode from being used again, so a pack that is written anew is thawed.
    for path in packs:
        os.link(path, tmp_path / path.name)
    frozen, read = {path.stat().st_ino for path in packs}, DiskTier.read

    def read_unless_frozen(tier, path, *args):
        whole = f"{tier.root}/{path}"
        if os.path.exists(whole) and os.stat(whole).st_ino in frozen:
            raise Permanent(f"{path}: its storage class must be restored")
        return read(tier, path, *args)

    monkeypatch.setattr(DiskTier, "read", read_unless_frozen)
    site.train("a", 3)
    assert {2, 3} <= archived(tmp_path / "a").keys()
    assert [place for place, _ in unbroken.open(tmp_path / "a").verify().bad] == [f"{site.url()}@1"]


@pytest.mark.parametrize(
    ("archive", "is_replicated"), [("exact", False), ("off", False), ("off", True)]
)
def test_a_new_url_gets_the_archived_milestones(site, tmp_path, capfd, archive, is_replicated):
    site.start("a", 3)
    site.stop("a")
    if is_replicated:
        run_checked("replicate", site.url(), site.url("y"))
    site.start("a", 1, copy="y", archive=archive)
    assert f"archived steps 1 and 2 in {site.url()} will be copied" in capfd.readouterr().err
    shutil.rmtree(tmp_path / "x")
    assert set(archived(tmp_path / "a").values()) == {site.url("y")}
    assert_restores(tmp_path / "a", range(1, 5))


def test_replicate_and_failover_name_an_archive_that_is_cut_off(site, tmp_path):
    site.start("a", 3)
    site.stop("a")
    lacking = f"lacks the archived steps 1 and 2 in {site.url()}"
    site.hosts.cut_off.add(site.url())
    assert lacking in run_checked("replicate", tmp_path / "a", site.url("y")).stdout
    assert lacking in run_checked("failover", site.url("y")).stdout

    site.hosts.cut_off.clear()
    site.start("b", 1, copy="y")
    shutil.rmtree(tmp_path / "x")
    assert_restores(tmp_path / "b", range(1, 5))


def test_a_step_of_another_history_is_not_taken_for_the_archived_one(site, tmp_path):
    site.start("a", 3)
    site.stop("a")
    listed = tmp_path / "a/.archive/main.jsonl"
    root = unbroken.open(tmp_path / "a").steps()[0].root
    listed.write_text(listed.read_text().replace(root, root[::-1]))
    with pytest.raises(NoCheckpoint, match="no longer has it"):
        unbroken.open(tmp_path / "a").load(1)


def test_another_folder_reads_beside_the_writer_but_does_not_replicate(site, tmp_path):
    site.start("a", 2)
    store = unbroken.Store(tmp_path / "b", copy_to=site.url())
    assert store.latest() == 2
    store.close()
    refused = run_checked("replicate", tmp_path / "b", site.url(), code=4)
    assert "which is writing it" in refused.stderr
    run_checked("replicate", tmp_path / "a", site.url())


def test_the_golden_owner_and_guest_are_read():
    golden = str(ROOT / "tests/golden/archive")
    assert read_owner(DiskTier(golden)) == Owner("/data/runs/gpt", "node-0")
    assert read_pending_takeover(golden, None) == PendingTakeover(
        "s3://bucket/run", True, is_promoted=True
    )
