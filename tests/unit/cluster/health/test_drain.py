"""Drain requests from the command, from a risk and from a preemption notice.

Launchers, agent, clouds and scontrol are stand-ins.
"""

import contextlib
import json
import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

from tests.rigs.monitors import MonitoredJob, placement
from unbroken.cli.app import app
from unbroken.cluster.health import preemption
from unbroken.cluster.health.drainer import Drainer
from unbroken.cluster.health.monitor import NodeMonitor
from unbroken.cluster.health.preemption import NoticeReader
from unbroken.core.ports import SystemClock
from unbroken.health.drains import read_drains
from unbroken.health.job.migration import decide_drain
from unbroken.health.options import HealthOptions
from unbroken.health.records import Finding
from unbroken.health.verdicts import NodeVerdict
from unbroken.worker.link import Fault, tell


class Launchers:
    """n0 to n2 train, and n3 is a spare."""

    def __init__(self, run, options=None, clock=None, count=4):
        run.mkdir(exist_ok=True)
        (run / "run.json").touch()
        self.run, self.options, self.clock, self.published, self.drainers = (
            run,
            options or HealthOptions(),
            clock or SystemClock(),
            {},
            {},
        )
        self.places = {
            n: placement(run, n if n < 3 else -1, 3, node=f"n{n}", launcher=f"id{n}", min_nodes=3)
            for n in range(count)
        }
        for number in self.places:
            self.start(number)
        self.tick()

    def start(self, number, options=None):
        self.drainers[number] = Drainer(
            options or self.options,
            lambda state: self.published.update({number: state}),
            self.clock,
        )

    def tick(self):
        for number in reversed(self.places):
            self.drainers[number].tick(self.places[number])

    def swap(self, one, other):
        places = self.places
        places[one], places[other] = (
            replace(places[one], index=places[other].index),
            replace(places[other], index=places[one].index),
        )

    def drain(self, *args):
        return CliRunner().invoke(app, ["drain", str(self.run), *args])


@pytest.fixture
def journal(monkeypatch):
    def ask_agent(run, notes=()):
        written.extend(note.facts for note in notes)
        return True

    written = []
    for module in ("drainer", "reviewer"):
        monkeypatch.setattr(f"unbroken.cluster.health.{module}.ask_agent", ask_agent)
    return written


@pytest.fixture
def scontrol(tmp_path, monkeypatch):
    (tmp_path / "scontrol").write_text(
        f'#!/bin/sh\ntest -e {tmp_path}/deny && echo Invalid user id && exit 1\necho "$@" >> '
        f"{tmp_path}/calls\n"
    )
    (tmp_path / "scontrol").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return lambda: (tmp_path / "calls").read_text().splitlines()


def test_a_request_reaches_its_launcher_is_journalled_once_and_can_be_undone(
    tmp_path, journal, scontrol
):
    job = Launchers(tmp_path / "run")
    result = job.drain("1", "--reason", "fan\n$(noise)", "--cordon", "slurm", "--wait", "0")
    assert result.exit_code == 1 and "n1 still has its ranks" in result.stdout
    job.tick()
    assert job.published == {1: ("fan $(noise)", 0, 120, None)}
    job.swap(1, 3)
    job.start(0)  # as if node 0 had been replaced
    job.tick()
    job.tick()
    listed = {
        node["node"]: (node["index"], node["state"])
        for node in json.loads(job.drain("--json").stdout)["nodes"]
    }
    assert listed == {
        "n0": (0, "training"),
        "n3": (1, "training"),
        "n2": (2, "training"),
        "n1": (None, "drained"),
    }
    assert "no spare and is at its minimum size of 3" in job.drain("n2").stdout
    assert job.drain("n2", "--undo").exit_code == job.drain("n1", "--undo").exit_code == 0
    job.tick()
    assert job.published == {1: ("", 0, 120, None)}
    assert [(one["action"], one["snapshot"]) for one in journal] == [
        ("drain", True),
        ("drained", False),
        ("undrain", False),
    ]
    assert scontrol() == [
        "update NodeName=n1 State=DRAIN Reason=unbroken: fan $(noise)",
        "update NodeName=n1 State=UNDRAIN",
    ]


@pytest.mark.parametrize("node", ["n9", "7", "../n1", "n[1-2]", "ALL"])
def test_an_unknown_node_is_refused(tmp_path, node):
    result = Launchers(tmp_path / "run").drain(node)
    assert (
        result.exit_code == 2
        and "Its nodes are n0, n1, n2, n3" in result.stderr
        and not read_drains(tmp_path / "run")
    )


def test_a_request_waits_for_the_next_launch_and_needs_a_run(tmp_path, journal):
    assert Launchers(tmp_path / "run", count=0).drain("n2").exit_code == 0
    assert Launchers(tmp_path / "run").published == {2: ("requested by the user", 0, 120, None)}
    assert Launchers(tmp_path / "run", HealthOptions(prepare_s=0)).published[2].prepare_s is None
    assert (
        "is not a run folder"
        in CliRunner().invoke(app, ["drain", str(tmp_path / "typo"), "n2"]).stderr
    )


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(
    ("options", "num_spares", "actions"),
    [
        ({}, 1, [None, "drain"]),
        ({}, 0, [None]),
        ({"migrate": False}, 1, [None]),
        ({"migrate": True}, 0, [None, "drain"]),
        ({"cordon": "slurm"}, 0, [None, "cordon"]),
        ({"migrate": False, "cordon": "slurm"}, 1, [None, "cordon"]),
        ({"migrate": True, "cordon": "slurm"}, 1, [None, "cordon_failed", "drain"]),
    ],
)
def test_I17_a_failing_node_moves_to_a_spare_and_anything_more_needs_a_setting(
    tmp_path, journal, scontrol, monkeypatch, options, num_spares, actions
):
    monkeypatch.setattr("unbroken.health.drains.EXPIRY_S", 1000)  # a sample skips 300 s
    job = MonitoredJob(tmp_path, **options)
    launchers = Launchers(job.run, clock=job.clock, count=3 + num_spares)
    if "cordon_failed" in actions:
        (tmp_path / "deny").touch()
    job.set_memory_errors(1, 1)
    for _ in range(2):
        job.sample()
        launchers.tick()
    assert [one.get("action") for one in journal] == actions and all(
        "uncorrected" in one["text"] for one in (journal[0], journal[-1])
    )
    assert bool(launchers.published[1].drain) == ("drain" in actions)
    launchers.drain("n1", "--undo")
    job.sample()
    assert not read_drains(job.run), "the user's undo stands"
    job.close()


def test_a_reported_fault_counts_at_once_and_a_spare_keeps_its_own_verdict(tmp_path, links):
    job = Launchers(tmp_path / "run")
    os.mkdir(job.places[3].scratch)
    job.places[3] = msgspec.structs.replace(job.places[3], link=links.path)
    monitor = NodeMonitor(HealthOptions(), job.places[3], SystemClock(), tmp_path)
    monitor.tick(job.places[3])
    assert tell(Fault(Finding("cuda:3", "failing", "corruption", "wrong sums", "")))
    monitor.tick(job.places[3])
    job.tick()
    assert job.published == {3: ("", 6, 120, None)}


def decide(states, drained_s=None, has_spare=True, size=20):
    verdicts = [
        NodeVerdict(f"n{n}", state, since_s, (Finding("gpu0", state, "rule", "hot", ""),))
        for n, (state, since_s) in enumerate(states)
    ]
    return decide_drain(
        100_000, drained_s or {}, verdicts, num_nodes=size, has_spare=has_spare, confirm_s=60
    )


@pytest.mark.parametrize(
    ("states", "others", "node", "held_back"),
    [
        ([("suspect", 0), ("failing", 99_999)], {}, "n1", ""),
        ([("suspect", 0)] * 9 + [("failing", 0)], {}, "n9", ""),
        ([("failing", 0)], {"has_spare": False}, "n0", ""),
        ([("suspect", 0)], {"has_spare": False}, "n0", "no healthy spare"),
        ([("failing", 0)] * 4, {}, "n0", "many nodes"),
        ([("suspect", 0)] * 2, {"size": 2}, "n0", "many nodes"),
        ([("failing", 0)], {"drained_s": {"x": 99_950}}, "n0", "less than 60 s"),
        ([("suspect", 0)], {"drained_s": {"x": 99_800}}, "n0", "less than 300 s"),
        ([("failing", 0)], {"drained_s": {"x": 50_000, "y": 60_000}}, "n0", "within a day"),
        ([("failing", 0)], {"drained_s": {"n0": 1, "y": 2}}, "n0", ""),
    ],
)
def test_I17_automatic_drains_are_limited(states, others, node, held_back):
    decision = decide(states, **others)
    assert (
        decision.node == node
        and held_back in decision.held_back
        and bool(held_back) == bool(decision.held_back)
    )


def test_a_brief_suspicion_and_probation_drain_nothing():
    assert decide([("suspect", 99_990), ("probation", 0)]) is None


@contextlib.contextmanager
def metadata_service(answers):
    """A mock on loopback. Paths under /latest need a token, as on AWS."""

    class Handler(BaseHTTPRequestHandler):
        def do_PUT(self):
            self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\nT0KEN")

        def do_GET(self):
            status, body = answers.get(self.path.partition("?")[0], (404, ""))
            if (
                self.path.startswith("/latest")
                and self.headers["X-aws-ec2-metadata-token"] != "T0KEN"
            ):
                status = 401
            self.wfile.write(f"HTTP/1.0 {status} X\r\nLocation: /notice\r\n\r\n{body}".encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def azure(kind, machine, when="noon"):
    return json.dumps(
        {
            "DocumentIncarnation": 1,
            "Events": [{"EventType": kind, "Resources": [machine], "NotBefore": when}],
        }
    )


@pytest.mark.parametrize(
    ("answer", "notice"),
    [
        ((404, "Not Found"), ""),
        ((200, '{"action": "terminate", "time": "noon"}'), "terminate at noon"),
        ((200, "FALSE"), ""),
        ((200, "TRUE\n"), "the instance is about to be stopped"),
        ((200, '{"Events": []}'), ""),
        ((200, azure("Preempt", "vm1")), "preempt at noon"),
        ((200, azure("Preempt", "vm2")), ""),
        ((200, azure("Freeze", "vm1")), ""),
        ((200, "<html>"), None),
        ((200, "{}"), None),
        ((302, "TRUE"), None),
    ],
)
def test_the_notices_of_three_clouds_are_told_from_other_answers(answer, notice):
    outcome = (
        pytest.raises(OSError, match="no known format")
        if notice is None
        else contextlib.nullcontext()
    )
    with (
        metadata_service(
            {"/latest/notice": answer, "/metadata/instance/compute/name": (200, "vm1")}
        ) as url,
        outcome,
    ):
        found = NoticeReader(f"{url}/latest/notice").read()
        assert (found.text if found else "") == notice


@pytest.mark.parametrize(
    ("answer", "left_s"),
    [
        ('{"action": "stop", "time": "2001-09-09T01:48:40Z"}', 120),
        ('{"action": "stop", "time": "2001-09-09T01:00:00Z"}', 0),
        ('{"action": "stop", "time": "noon"}', 0),
        ('{"noticeTime": "2001-09-09T01:46:30Z"}', 110),
        (azure("Reboot", "vm1", "Sun, 09 Sep 2001 02:01:40 GMT"), 900),
        (azure("Preempt", "vm1", ""), 0),
        ("TRUE", 30),
    ],
)
def test_the_leader_learns_how_much_time_a_notice_leaves(tmp_path, journal, answer, left_s):
    clock = mock.Mock(monotonic=lambda: 0, utc=lambda: "2001-09-09T01:46:40+00:00")
    job = Launchers(tmp_path / "run", clock=clock)
    answers = {"/notice": (200, answer), "/metadata/instance/compute/name": (200, "vm1")}
    with metadata_service(answers) as url:
        job.start(2, HealthOptions(preemption_url=f"{url}/notice"))
        job.tick()
        assert job.published[2].notice_s == left_s
        clock.utc = lambda: "2001-09-09T01:46:50+00:00"
        job.tick()
        assert job.published[2].notice_s == max(0, left_s - 10)


MAINTENANCE = "TERMINATE_ON_HOST_MAINTENANCE"


@pytest.mark.parametrize(
    ("device", "first", "lead_s"),
    [("nvidia0", "NONE", 3600), ("null", "NONE", 60), ("nvidia0", MAINTENANCE, 60)],
)
def test_google_gives_a_machine_with_gpus_an_hour(tmp_path, monkeypatch, device, first, lead_s):
    (tmp_path / device).touch()
    monkeypatch.setattr(preemption, "NVIDIA_FILES", f"{tmp_path}/nvidia[0-9]*")
    answers = {"/notice": (200, first)}
    with metadata_service(answers) as url:
        reader = NoticeReader(f"{url}/notice")
        reader.read()
        answers["/notice"] = 200, MAINTENANCE
        assert reader.read().lead_s == lead_s


@pytest.mark.parametrize(("name", "warnings"), [("instance-action", 0), ("instance_action", 1)])
def test_a_mistyped_path_is_reported_once(capsys, name, warnings):
    with metadata_service({}) as url:
        reader = NoticeReader(f"{url}/latest/meta-data/spot/{name}")
        assert reader.read() is reader.read() is None
    assert capsys.readouterr().err.count("Check its path") == warnings


def test_a_token_that_never_arrives_names_the_hop_limit(monkeypatch):
    def request(method, *_):
        if method == "PUT":
            raise TimeoutError
        return 401, b""

    reader = NoticeReader("http://127.0.0.1:1/latest/meta-data/spot/instance-action")
    monkeypatch.setattr(reader, "_request", request)
    with pytest.raises(OSError, match="HttpPutResponseHopLimit"):
        reader.read()


def test_a_notice_drains_its_launcher_but_not_a_successor_of_the_same_name(tmp_path, journal):
    job, answers = Launchers(tmp_path / "run"), {}
    with metadata_service(answers) as url:
        job.start(2, HealthOptions(preemption_url=f"{url}/notice"))
        job.tick()
        assert not job.published
        answers["/notice"] = 200, "TRUE"
        job.tick()
    assert job.published[2][0].startswith("preemption notice") and [
        (one["cause"], one["snapshot"]) for one in journal
    ] == [("preemption", True)]
    job.published.clear()
    job.start(2)
    job.tick()
    assert not job.published and not read_drains(job.run)


def test_the_launcher_around_a_shell_leaves_the_roster_to_the_one_inside(tmp_path, journal):
    job = Launchers(tmp_path / "run")
    around = Drainer(HealthOptions(), lambda state: None, SystemClock())
    around.tick(placement(job.run, 0, 1, node="n1", launcher="shell", min_nodes=None))
    assert "still has its ranks" in job.drain("n1", "--wait=0").output
