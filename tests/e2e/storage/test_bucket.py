"""Runs that live in a bucket, on a real S3 server."""

import json
import os
from contextlib import closing

import psutil
import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

import unbroken
from tests.rigs.hardware import write_node
from tests.rigs.launch import fault
from tests.rigs.monitors import placement
from tests.rigs.nodes import Cluster
from tests.rigs.paths import ROOT
from tests.rigs.tiny_run import end_agent, open_run, train
from tests.rigs.torture_nodes import (
    STEPS,
    whole,  # noqa: F401
)
from tests.rigs.torture_runs import SCRIPT
from tests.scripts import followed_run
from unbroken.agent.channel import agent_environment
from unbroken.agent.folder import RunFolder
from unbroken.cli.app import app
from unbroken.cluster.health.monitor import NodeMonitor
from unbroken.core.errors import ForeignFolder, Permanent
from unbroken.core.ports import SystemClock, SystemNonces
from unbroken.health.options import HealthOptions
from unbroken.store.logs.lease import read_lease
from unbroken.store.tiers.choose import tier_at

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture
def env(s3, tmp_path, monkeypatch):
    variables = s3.environment() | {"XDG_CACHE_HOME": str(tmp_path / "cache")}
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    return variables


@pytest.fixture
def url(s3, env):
    place = s3.place()
    yield place
    end_agent(place)
    assert not any(map(os.path.exists, ("s3:", "/s3:", ROOT / "s3:"))), "the URL was used as a path"


def cli(*args):
    done = CliRunner().invoke(app, [*map(str, args), "--json"])
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


def starts(url):
    tier = tier_at(url)
    records = [
        json.loads(line)["record"]
        for path in tier.list("runs/main/journal")
        for line in tier.read(path).splitlines()[1:]
    ]
    return [record["source"] for record in records if "loaded_root" in record]


def assert_exact(url, reference, steps):
    certificate = unbroken.open(url).certify(reference)
    assert (certificate.grade, certificate.final_step, certificate.state_root_equal) == (
        "exact",
        steps,
        True,
    ), certificate.problems


@pytest.mark.parametrize("loop", [train, followed_run.train], ids=["Run", "own loop"])
def test_one_node_resumes_from_the_bucket(url, directory, tmp_path, loop):
    loop(directory, 8)
    loop(url, 4, keep=2)
    end_agent(url)
    assert read_lease(url) is None
    (metrics,) = tmp_path.glob("cache/unbroken/runs/*/metrics.jsonl")
    metrics.unlink()  # as on another node
    loop(url, 8, keep=2)
    end_agent(url)
    assert starts(url) == ["fresh", "disk"]
    assert len([one for one in unbroken.open(url).steps() if not one.milestone]) <= 2
    assert_exact(url, directory, 8)
    assert [json.loads(line)["step"] for line in metrics.read_text().splitlines()] == list(
        range(1, 9)
    )
    assert cli("logs", url, "--to", f"jsonl:{tmp_path}/again.jsonl")["holds"] == 8


def test_I13_two_nodes_survive_a_worker_and_each_node(url, env, tmp_path, whole):  # noqa: F811
    faults = [fault("kill", 3, 5, 0), fault("stop", 2, 11, 1), fault("stop", 0, 17, 2)]
    with Cluster(
        tmp_path, [ROOT / SCRIPT, url, STEPS], faults=faults, env=env, loopback=True
    ) as cluster:
        nodes = [cluster.start(0), cluster.start(1)]
        for count, index in ((2, 1), (3, 0)):
            worker = psutil.Process(cluster.wait_for_faults(count)["pid"])
            cluster.until(
                lambda worker=worker: (
                    worker.status() == psutil.STATUS_STOPPED and unbroken.open(url).steps()
                ),
                "a checkpoint",
            )
            cluster.until(
                lambda: (
                    "memory" in cli("status", url)["tiers"]
                    and cli("status", url)["state"] == "running"
                ),
                "a live status",
            )
            nodes[index].kill()
            nodes[index] = cluster.start(index)
        assert [node.wait() for node in nodes] == [0, 0]
        assert not any(env["AWS_SECRET_ACCESS_KEY"] in node.stderr for node in nodes)
    assert starts(url)[:2] == ["fresh", "memory"] and len(starts(url)) == 4
    assert_exact(url, whole, STEPS)
    assert cli("certify", url)["final_step"] == cli("status", url)["step"] == STEPS
    assert len(cli("report", url)["incidents"]) == 3


def test_hang_dumps_go_to_the_bucket(url):
    path = RunFolder(url, SystemClock(), SystemNonces()).keep_stacks(3, 0, "stacks")
    assert tier_at(url).read(path.removeprefix(f"{url}/")) == b"stacks"


def test_a_prefix_with_other_data_is_left_alone(url):
    tier_at(url).create("notes.txt", [b"mine"])
    with pytest.raises(ForeignFolder, match=url):
        open_run(url)
    assert tier_at(url).list("") == ["notes.txt"]


def test_read_only_credentials_fail_at_the_start(url, s3, monkeypatch):
    for name, value in s3.environment(reader=True).items():
        monkeypatch.setenv(name, value)
    with pytest.raises(Permanent) as refusal:
        open_run(url)
    assert s3.reader_secret not in str(refusal.value)


def test_the_lightning_callback_takes_a_url(url, directory):
    from tests.scripts import lightning_run

    steps = lightning_run.train(directory).global_step
    lightning_run.train(url)
    assert_exact(url, directory, steps)


def test_slots_that_do_not_fit_in_memory_go_to_the_local_folder(url, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(
        "unbroken.training.snapshots.slot_planning.available_memory_bytes", lambda: 0
    )
    train(url, 2)
    assert f"staged on disk in {tmp_path}/cache/unbroken/runs/" in capsys.readouterr().err
    assert unbroken.open(url).steps()[-1].step == 2


def test_health_monitors_keep_their_files_out_of_the_bucket(url, tmp_path):
    write_node(tmp_path / "node", 1)
    place = replace(placement(url, 0, 2), scratch=str(tmp_path))
    with closing(NodeMonitor(HealthOptions(), place, SystemClock(), tmp_path / "node")) as monitor:
        monitor.tick(place)
        assert list(tmp_path.glob("health/nodes/.jobs/job/node-0.json"))


def test_the_agent_finds_a_relative_credentials_file(url, env, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", "keys")
    (tmp_path / "keys").touch()
    assert (
        agent_environment().items()
        >= (env | {"AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "keys")}).items()
    )


def test_a_copy_restores_the_run_into_another_prefix(url, s3, directory, tmp_path):
    train(directory, 6)
    train(lost := s3.place(), 3, copy_to=f"file://{tmp_path}/copy")
    end_agent(lost)
    assert len(train(url, 6, copy_to=f"file://{tmp_path}/copy")) == 3
    end_agent(url)
    assert_exact(url, directory, 6)
