"""A copy that fails is told once: in the job's output, by `status` and in the alerts."""

import contextlib
import json
import os
import socket
import threading

import pytest
from typer.testing import CliRunner

from tests.rigs.monitors import SkippingClock, placement
from tests.rigs.tiny_run import end_agent, loss_of, open_run
from tests.rigs.waiting import wait_until
from unbroken.agent.channel import Channel
from unbroken.agent.client import AgentClient, ask_agent
from unbroken.agent.copy_news import CopyNews
from unbroken.agent.server import Server
from unbroken.cli.app import app
from unbroken.cluster.health.monitor import NodeMonitor
from unbroken.core.host.os import AT_FDCWD, _system_call
from unbroken.core.journal.events import COPIED, COPY_COLLECT_FAILED, COPY_FAILED, COPY_REFUSED
from unbroken.core.ports import SystemClock
from unbroken.core.protocol.messages import Hello
from unbroken.health.options import HealthOptions
from unbroken.store.logs.lease import read_lease
from unbroken.web.concerns import concerns_of
from unbroken.web.watcher import Options, Watcher

URL = "s3://west/gpt"
FAILED = COPY_FAILED.record(3, {"to": URL, "reason": "no route"})
REFUSED = COPY_REFUSED.record(3, {"to": URL, "reason": "it holds another run"})
DONE = COPIED.record(4, {"to": URL, "bytes": 1, "seconds": 0.1})


def heard(*turns):
    """Return the kinds of news after these turns, each with its events and the copier's error."""
    news = CopyNews(SystemClock())
    for events, error in turns:
        news.hear(events, {"to": URL, "error": error})
    return [
        "over" if one.is_over else "refused" if one.is_refused else "failed"
        for one in news.take_for_alerts()
    ]


@pytest.mark.parametrize(
    ("turns", "expected"),
    [
        ([([DONE], ""), ([COPY_COLLECT_FAILED.record(4, FAILED.facts)], "")], []),
        ([([FAILED], "a"), ([], "b"), ([], "c"), ([DONE], ""), ([DONE], "")], ["failed", "over"]),
        pytest.param([([FAILED], ""), ([], "a")], ["failed"], id="the event precedes the error"),
        pytest.param([([FAILED, DONE], "")], ["failed", "over"], id="succeeds at the next attempt"),
        pytest.param([([DONE, FAILED], "")], ["failed"], id="an earlier copy"),
        pytest.param([([FAILED], "a"), ([DONE], "a")], ["failed"], id="the archive still fails"),
        pytest.param([([FAILED], "a"), ([], "")], ["failed", "over"], id="nothing was due"),
        ([([FAILED], "a"), ([REFUSED], "b"), ([REFUSED], "b")], ["failed", "refused"]),
    ],
)
def test_each_change_is_news_once(turns, expected):
    assert heard(*turns) == expected


def test_a_copy_that_was_given_up_has_not_recovered():
    news = CopyNews(SystemClock())
    news.hear([FAILED], {"to": URL, "error": "no route"})
    news.hear([], {"to": "", "error": ""})
    assert news.failure is None and len(news.take_for_alerts()) == 1


def test_news_for_a_rank_that_has_just_gone_reaches_the_launcher(tmp_path, monkeypatch):
    """The agent may learn of the recovery before it has seen that rank 0 closed its connection."""
    monkeypatch.chdir(tmp_path)  # a socket's path must be short
    address = "agent"
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(address)
        listener.listen()
        listener.setblocking(False)
        server = Server(listener, lambda client, hello: setattr(client, "hello", hello), id)
        ends = [socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) for _ in range(2)]
        for end in ends:
            end.connect(address)
        rank_0, launcher = map(Channel, ends)
        rank_0.send(Hello(role="observer", pid=os.getpid(), tells_user=True), ())
        launcher.send(Hello(role="launcher", pid=os.getpid()), ())
        wait_until(lambda: (server.turn(0.01), len(list(server)) == 2)[1], "both are connected")
        launcher.receive(1.0)  # the welcome
        rank_0.close()

        news = CopyNews(SystemClock())
        news.hear([FAILED, DONE], {"to": URL, "error": ""})
        news.tell(server)
        news.tell(server)
        texts = [launcher.receive(1.0)[0].facts["text"] for _ in range(2)]
        launcher.close()
        server.close()
    assert "has failed" in texts[0] and "works again" in texts[1]


class Training:
    """A `Run` without a launcher, whose copy the test can block."""

    def __init__(self, folder, capsys):
        self.directory, self.copy, self._capsys = folder / "run", folder / "copy", capsys
        self.url, self._errors = f"file://{self.copy}", ""
        self.agent = (str(self.directory), "main", 0)
        self.run = open_run(self.directory, total_steps=100, copy_to=self.url, hang_timeout=None)
        self._batches = iter(self.run)
        self._batch = next(self._batches)
        self.step()
        wait_until(lambda: ask_agent(self.agent).facts["copy"]["last_step"] == 1, "it is copied")

    def step(self):
        for micro in self._batch:
            micro.backward(loss_of(self.run.model, micro))
        self.run.step()
        self.run.save(wait=True)
        self._batch = next(self._batches)  # the save is made at the boundary

    def block(self):
        self.copy.with_suffix(".away").write_text("in the way")
        self._exchange_packs()

    def unblock(self):
        self._exchange_packs()
        self.copy.with_suffix(".away").unlink()

    def _exchange_packs(self):
        """Swap two names at once. The copier would create `packs` between two renames."""
        packs, away = bytes(self.copy / "packs"), bytes(self.copy.with_suffix(".away"))
        rename_exchange = 2
        _system_call("renameat2", AT_FDCWD, packs, AT_FDCWD, away, rename_exchange)

    def lines(self, words):
        self._errors += self._capsys.readouterr().err
        return [line for line in self._errors.splitlines() if f"{self.url} {words}" in line]

    def status(self, *flags):
        return CliRunner().invoke(app, ["status", str(self.directory), *flags]).stdout

    def failure(self):
        return json.loads(self.status("--json"))["copy_failure"]


@pytest.fixture
def training(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("unbroken.agent.replication.FIRST_PAUSE_S", 0.02)
    monkeypatch.setattr("unbroken.agent.replication.MAX_PAUSE_S", 0.02)
    monkeypatch.setattr("unbroken.agent.service.TICK_S", 0.02)
    monkeypatch.setattr("unbroken.core.host.hosts.Timeouts.renew_s", 0.05)
    made = Training(tmp_path, capsys)
    yield made
    made.run.close()
    end_agent(made.directory)


def test_a_failure_and_its_end_are_told_once_while_no_step_is_made(training):
    assert not training.lines("has failed") and training.failure() is None
    training.block()
    training.step()
    wait_until(lambda: training.lines("has failed"), "the warning")
    wait_until(training.failure, "the lease shows it to other hosts")
    failure = training.failure()
    assert (failure["to"], failure["is_refused"]) == (training.url, False)
    assert failure["reason"].rstrip(".") in training.lines("has failed")[0]
    assert "is tried again" in " ".join(training.status().split())

    training.unblock()
    wait_until(lambda: training.lines("works again"), "the recovery is told")
    wait_until(lambda: training.failure() is None, "the status is clean")
    training.run.close()
    assert not any(thread.name == "unbroken-copy-news" for thread in threading.enumerate())
    end_agent(training.directory)
    assert len(training.lines("has failed")) == len(training.lines("works again")) == 1
    assert training.failure() is None


def test_a_job_that_has_ended_with_a_failing_copy_says_so(training):
    training.block()
    training.step()
    training.run.close()
    end_agent(training.directory)
    assert read_lease(str(training.directory), "main") is None
    assert training.failure()["to"] == training.url
    text = " ".join(training.status().split())
    assert "unbroken replicate" in text and "is tried again" not in text

    view = Watcher(str(training.directory), Options(), SystemClock()).update()
    concerns = concerns_of(view, [], view.read_s)
    assert [one.kind for one in concerns].count("copy_failed") == 1


def test_the_launcher_tells_of_the_copy_once_rank_0_has_gone(training):
    hello = Hello(role="launcher", pid=os.getpid())
    launcher = AgentClient.open(training.agent[0], hello, SystemClock(), start=False)
    with contextlib.closing(launcher):
        training.block()
        training.step()
        wait_until(lambda: launcher.poll() or training.lines("has failed"), "the warning")
        training.run.close()
        training.unblock()
        wait_until(lambda: launcher.poll() or training.lines("works again"), "the recovery")
    assert len(training.lines("has failed")) == 1


@pytest.mark.parametrize("events", ["problems", "all"])
def test_an_alert_does_not_wait_for_a_sample_and_is_not_repeated(
    training, tmp_path, monkeypatch, events
):
    alerts = []
    monkeypatch.setattr("unbroken.cluster.health.monitor.notify", lambda _, one: alerts.append(one))
    options = HealthOptions(notify="true", notify_events=events, interval_s=3600)
    place = placement(training.directory, 0, 1)
    monitor = NodeMonitor(options, place, SkippingClock(), tmp_path)
    monitor.tick(place)
    assert not alerts

    # The whole outage falls between two ticks.
    training.block()
    training.step()
    wait_until(lambda: training.lines("has failed"), "the warning")
    training.unblock()
    wait_until(lambda: training.lines("works again"), "the recovery")
    monitor.tick(place)
    expected = [(None, "suspect"), ("copy_recovered", "healthy")][: 2 if events == "all" else 1]
    assert [(one.get("event"), one["severity"]) for one in alerts] == expected
    assert alerts[0]["copy_failure"]["to"] == training.url

    # A launcher inside an attached command has a monitor too.
    NodeMonitor(options, place, SkippingClock(), tmp_path).close()
    monitor.close()
    assert len(alerts) == len(expected)
