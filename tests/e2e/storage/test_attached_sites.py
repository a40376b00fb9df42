"""An unchanged, attached job with a real S3 server as its second site and its archive."""

import contextlib
import json
import os
import random
import re
import shutil
import signal
import time

import pytest

import unbroken
from tests.generator.release import install
from tests.rigs import threaded_agents
from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.site_person import Person
from tests.rigs.tiny_run import end_agent
from unbroken.store.tiers.choose import tier_at

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500), pytest.mark.usefixtures("runtime")]

SECRET = "correct-horse-1234"
SWEEP = "set -e\npython train.py a 6 8\npython train.py b 60 8\n"


@pytest.fixture
def url(s3, monkeypatch):
    for name, value in s3.environment().items():
        monkeypatch.setenv(name, value)
    return s3.place()


def launch(site, command, programs=None, **variables):
    site.mkdir(exist_ok=True)
    shutil.copy(UNMODIFIED / "drawn_split.py", site / "train.py")
    (site / "settings.json").write_text(json.dumps({"lr": 1e-3, "password": SECRET}))
    env = {"UNBROKEN_LOSE_AT_MOST": None, "MY_TOKEN": SECRET, "SABOTAGE_DIR": str(site.parent)}
    env |= {f"UNBROKEN_{name.upper()}": value for name, value in variables.items()}
    if programs is None:
        return Job(site, command.split(), attach=["--loops"], env=env)
    env["PYTHONPATH"] = None  # or the release would import this checkout
    return Job(site, command.split(), attach=["--loops"], env=env, programs=programs)


def results(site):
    return [json.loads((site / f"{name}.json").read_text()) for name in "ab"]


def steps_in(place):
    with contextlib.suppress(unbroken.UnbrokenError):
        return unbroken.open(place).steps()
    return []


def test_I13_a_sweep_with_unseeded_splits_ends_at_the_second_site_like_the_first(tmp_path, url):
    east, west, late = tmp_path / "east", tmp_path / "west", tmp_path / "late"
    for site in (east, west, late):
        site.mkdir()
        (site / "job.sh").write_text(SWEEP)
    (east / "slow-b").write_text("0.1")
    job = launch(east, "bash job.sh", copy_to=url, lose_at_most="5 steps")
    job.wait_for(lambda: any(one.step for one in steps_in(f"{url}-2")), "a step is copied")
    os.kill(job.process.pid, signal.SIGTERM)
    job.finish(143)
    for run in ("run", "run-2"):
        end_agent(east / run)
    copied = steps_in(f"{url}-2")[-1].step
    for tier in map(tier_at, (url, f"{url}-2")):
        assert not any(SECRET.encode() in tier.read(path) for path in tier.list(""))

    # The first site goes on alone, to give the expected bits.
    (east / "slow-b").unlink()
    launch(east, "bash job.sh").finish()
    job = launch(west, "bash job.sh", copy_to=url).finish()
    assert 0 < copied < 60 and job.output.startswith(f"step b {copied + 1} ")
    assert results(west) == results(east) and "this launch differs from" not in job.errors
    assert unbroken.open(west / "run-2").certify().grade != "inexact"
    for run in ("run", "run-2"):
        end_agent(west / run)

    # The launcher cannot know a place that the script sets.
    (late / "job.sh").write_text(f"export UNBROKEN_COPY_TO={url}\npython train.py a 6 8\n")
    assert "Start the same command again" in launch(late, "bash job.sh").finish(4).errors
    launch(late, "bash job.sh").finish()
    assert json.loads((late / "a.json").read_text()) == results(east)[0]

    tier = tier_at(url)
    lost = next(path for path in tier.list(".launch") if path.endswith("000000.jsonl"))
    tier.delete(lost)
    job = launch(tmp_path / "empty", "python train.py a 6 8", copy_to=url).finish(3)
    assert f"{lost}: is missing" in job.errors and "step a" not in job.output


def test_kills_and_outages_at_random_moments_lose_no_milestone(tmp_path, url, s3):
    site, chance = tmp_path / "site", random.Random(0)
    site.mkdir()
    (site / "slow-a").write_text("0.1")
    options = {"copy_to": url, "archive": "int7", "milestone_every": "20"}
    job = launch(site, "python train.py a 3000 256", **options)

    def quantised():
        """Quantising comes after copying, so on busy cores the job must let it catch up."""
        milestones = [one for one in steps_in(job.run) if one.milestone]
        found = [one for one in milestones if one.archived_in and one.kind == "quantised"]
        (site / "slow-a").write_text("0.02" if len(milestones) < len(found) + 7 else "0.5")
        return found

    def kill_worker():
        told = re.compile(r"(\d+) s after the failure")
        num_lines, began_s = len(told.findall(job.errors)), time.monotonic()
        os.kill(int(re.findall(r"pid (\d+)\n", job.output)[-1]), signal.SIGKILL)
        job.wait_for(lambda: len(told.findall(job.errors)) > num_lines, "it resumes")
        assert int(told.findall(job.errors)[-1]) < time.monotonic() - began_s + 1

    for number in range(1, 7):
        job.wait_for(lambda: len(quantised()) >= 3 * number, "more is archived")  # noqa: B023
        time.sleep(chance.uniform(0, 2))
        if number % 3 == 0:
            with s3.stopped():
                time.sleep(chance.uniform(1, 8))
        elif number % 3 == 1:
            kill_worker()
        else:
            end_agent(job.run)
    job.wait_for(lambda: len(quantised()) >= 20, "20 milestones are archived")
    os.kill(job.process.pid, signal.SIGTERM)
    last = job.finish(143).outcome["committed"]
    end_agent(job.run)

    milestones = [one for one in steps_in(job.run) if one.milestone]
    assert [one.step for one in milestones] == list(range(20, last + 1, 20))
    assert unbroken.open(url).verify().ok and unbroken.open(job.run).verify().ok
    assert not milestones[-1].archived_in and steps_in(url)[-1].kind != "quantised"
    for one in quantised():
        with pytest.warns(unbroken.CheckpointWarning, match="is quantised"):
            assert unbroken.open(job.run).load(one.step, ["model"], allow_lossy=True)
        assert one.loss.weights.rms < 0.01


@pytest.mark.filterwarnings("ignore::unbroken.CheckpointWarning", "ignore::unbroken.SaveWarning")
@pytest.mark.parametrize("seed", range(100, 104))
def test_I35_a_person_loses_no_milestone_in_real_buckets(seed, tmp_path, url, monkeypatch):
    threaded_agents.use(monkeypatch)
    Person(tmp_path, [f"{url}/x", f"{url}/y"], seed, monkeypatch).live()


@pytest.mark.deadline  # the first job must still train while the second starts
def test_I35_the_exported_url_serves_one_training_and_each_remedy_works(tmp_path, url):
    options = {"copy_to": url, "archive": "exact", "milestone_every": "5", "keep": "1"}
    east, west = tmp_path / "east", tmp_path / "west"
    east.mkdir()
    (east / "slow-a").write_text("0.5")
    first = launch(east, "python train.py a 100 8", **options)
    first.wait_for(lambda: any(one.archived_in for one in steps_in(first.run)), "it archives")

    refused = launch(west, "python train.py a 100 8", **options).finish(4)
    assert f"is the copy of {first.run}" in refused.errors and not refused.steps()
    os.kill(first.process.pid, signal.SIGTERM)
    stopped_at = first.finish(143).outcome["committed"]
    end_agent(first.run)

    files = tier_at(url).list("")
    for arguments in ("b 100 8", "a 40 16"):  # the second has another model
        other = launch(west, f"python train.py {arguments}", **options).finish(4)
        assert "is the copy of another training" in other.errors and tier_at(url).list("") == files
    advice = re.search(r"This command trains anew:\n(.*)", other.errors)[1]
    anew = Job(west, ["bash", "-c", advice], env={"UNBROKEN_COPY_TO": url}, name="anew").finish()
    assert anew.output.startswith("step a 1 ") and steps_in(f"{url}.2")[-1].step == 40

    second = launch(tmp_path / "north", "python train.py a 100 8", **options).finish()
    assert 0 < int(second.output.split()[2]) - 1 <= stopped_at
    assert [one.step for one in steps_in(second.run) if one.milestone] == list(range(5, 101, 5))
    assert unbroken.open(second.run).verify().ok


@pytest.mark.parametrize("place", ["east", "west"])
def test_what_0_5_0_has_archived_and_stopped_goes_on_at_either_site(tmp_path, url, place):
    options = {"copy_to": url, "archive": "exact", "milestone_every": "5", "keep": "1"}
    east, command = tmp_path / "east", "python train.py a 60 8"
    east.mkdir()
    (east / "slow-a").write_text("0.2")
    release = install("83dae3ea", tmp_path / "releases").parent
    job = launch(east, command, programs=release, **options)
    job.wait_for(lambda: len([one for one in steps_in(job.run) if one.archived_in]) > 1, "archived")
    os.kill(job.process.pid, signal.SIGTERM)
    job.finish()
    end_agent(job.run)
    (east / "slow-a").unlink()
    assert not tier_at(url).list(".owner") and unbroken.open(job.run).verify().num_archived > 1

    # A duplicate without a copy gives the expected bits, since the script draws its split.
    expected = tmp_path / "expected"
    shutil.copytree(east, expected)
    launch(expected, command).finish()
    job = launch(tmp_path / place, command, **options).finish()
    assert not job.output.startswith("step a 1 ") and "WARNING" not in job.errors
    assert (job.folder / "a.json").read_text() == (expected / "a.json").read_text()
    assert [one.step for one in steps_in(job.run) if one.milestone] == list(range(5, 61, 5))
    assert unbroken.open(job.run).verify().ok
