"""An agent that a spare's launcher starts before it has ranks."""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.rigs.fake_trainer import FakeRank, open_files, run_folder
from tests.rigs.waiting import wait_for_exit, wait_until
from unbroken.agent import channel
from unbroken.agent.warm import claim_warm, start_warm

pytestmark = pytest.mark.long


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.setenv("UNBROKEN_LAUNCH_FILE", str(tmp_path / "launch"))
    monkeypatch.setenv("TEST_MARK", str(tmp_path))
    with run_folder(tmp_path, monkeypatch) as directory:
        yield directory


def warm_agents():
    found = [
        one
        for one in psutil.process_iter(["cmdline", "environ"])
        if "--warm" in (one.info["cmdline"] or ())
    ]
    return [
        one
        for one in found
        if (one.info["environ"] or {}).get("TEST_MARK") == os.environ["TEST_MARK"]
    ]


def start():
    start_warm(channel.AGENT_MODULE, channel.agent_environment())


def test_the_first_worker_gets_the_warm_agent_with_its_own_environment_and_umask(
    directory, monkeypatch, tmp_path
):
    start()
    start()
    (agent,) = warm_agents()
    (runtime := Path(os.environ["XDG_RUNTIME_DIR"], "2")).mkdir()
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(runtime))
    mask = os.umask(0o027)
    try:
        assert FakeRank(directory, 0, 1).hello().pid == agent.pid
        assert "Umask:\t0027" in Path(f"/proc/{agent.pid}/status").read_text()
        assert (
            f"process {agent.pid} serves {directory}"
            in Path(channel.log_path(directory)).read_text()
        )
    finally:
        os.umask(mask)
        agent.kill()


def test_a_warm_agent_that_has_died_or_would_import_other_modules_is_not_used(directory):
    start()
    (agent,) = warm_agents()
    agent.kill()
    wait_for_exit(agent.pid)
    assert claim_warm([directory], channel.agent_environment(), os.devnull) is None
    start()
    (agent,) = warm_agents()
    assert (
        claim_warm(
            [directory], channel.agent_environment() | {"PYTHONPATH": "/elsewhere"}, os.devnull
        )
        is None
    )
    wait_for_exit(agent.pid)


def test_an_unused_agent_exits_with_its_launcher(directory):
    code = (
        "from unbroken.agent import channel, warm; warm.start_warm(channel.AGENT_MODULE, "
        "channel.agent_environment()); print(); input()"
    )
    with subprocess.Popen(
        [sys.executable, "-uc", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as launcher:
        launcher.stdout.readline()
        (agent,) = warm_agents()
        wait_until(lambda: any("pidfd" in path for path in open_files(agent.pid)), "its imports")
        launcher.communicate(b"\n")
    wait_for_exit(agent.pid)
