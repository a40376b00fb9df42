"""Real workers on simulated hardware whose faults outlast a restart.

`tests/sim/test_lasting_faults.py` has all the decisions.
"""

import json
import time

import pytest
from typer.testing import CliRunner

from tests.rigs import nfs_like, powerloss
from tests.rigs.faulty_cluster import LOOP, FaultyCluster, plain_weights
from tests.rigs.faulty_hardware import INFINIBAND, cuda
from unbroken.cli.app import app

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

STEPS = 40
ENV = {"UNBROKEN_SKIP_BAD_STEPS": "5", "PAUSE_S": "0.1"}
UNKNOWN = {"where": "device", "how": "raise", "text": "backend returned status 719"}
ECC = cuda("uncorrectable ECC error encountered")
NOT_FOUND = "this loop has no trainer to attach to"


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    return plain_weights(folder, [LOOP, folder, STEPS], 3)


@pytest.fixture
def can_mount():
    """A `skipif` would try a mount whenever this file is imported."""
    if reason := powerloss.missing():
        pytest.skip(reason)


def job(folder, steps=STEPS, bug="", **shape):
    return FaultyCluster(
        folder,
        [LOOP, folder, steps, bug],
        **{"workers": 3, "devices": "0,1,2,3", "env": ENV} | shape,
    )


def unchanged_job(folder, steps=STEPS, *, loops, pause_s=0.1, **shape):
    """An attached job with default settings. Without `loops`, its loop is not found."""
    env = {"UNCHANGED": "1", "PAUSE_S": str(pause_s)}
    return job(folder, steps, attach=True, loops=loops, env=env, **shape)


def steps_of_rank_0(cluster):
    return [step.number for step in cluster.steps if step.rank == 0]


def ask(command, folder):
    return json.loads(CliRunner().invoke(app, [command, str(folder / "run"), "--json"]).stdout)


def skipped(folder):
    return [path.name for path in folder.glob("run/runs/main/skipped/*-skip.json")]


@pytest.mark.parametrize(
    "fault", [UNKNOWN, {"where": "loss", "how": "nan"}], ids=["unknown words", "nan"]
)
def test_a_broken_device_is_replaced_and_none_of_its_steps_is_skipped(tmp_path, expected, fault):
    with job(tmp_path) as cluster:
        cluster.start_all("a")
        cluster.until(lambda: cluster.step >= 5, "five steps")
        cluster.add_fault(device="1", **fault)
        assert cluster.finish() == 0
    assert (cluster.weights(), skipped(tmp_path), [seat.device for seat in cluster.seats]) == (
        expected,
        [],
        ["0", "3", "2"],
    )
    assert ask("status", tmp_path)["excluded"][0]["part"]["device"] == "1"
    assert ask("report", tmp_path)["incidents"][-1]["evicted"] == "device 1 of a"


@pytest.mark.parametrize(
    ("bug", "devices"), [("", ["0", "3", "2"]), ("nans", ["0", "1", "2"])], ids=["device", "data"]
)
def test_nan_whose_updates_a_scaler_drops_is_traced_to_the_device_or_the_data(
    tmp_path, bug, devices
):
    env = {"SCALER": "1", "PAUSE_S": "0.05"}
    expected = plain_weights(
        tmp_path / "plain", [LOOP, tmp_path / "plain", STEPS, bug], 3, {"SCALER": "1"}
    )
    with job(tmp_path / "job", bug=bug, env=env) as cluster:
        cluster.start_all("a")
        cluster.until(lambda: cluster.step >= 5, "five steps")
        if not bug:
            cluster.add_fault(device="1", where="loss", how="nan")
        assert cluster.finish() == 0
    assert (cluster.weights(), [seat.device for seat in cluster.seats]) == (expected, devices)


@pytest.mark.warm
def test_an_attached_lightning_job_outlives_a_broken_device_and_an_outage(tmp_path):
    script = LOOP.with_name("lightning_on_faulty_hardware.py")
    expected = plain_weights(tmp_path / "plain", [script, tmp_path / "plain", STEPS], 3)
    with FaultyCluster(
        tmp_path / "job",
        [script, tmp_path / "job", STEPS],
        workers=3,
        devices="0,1,2,3",
        attach=True,
        env=ENV,
    ) as cluster:
        cluster.start_all("a")
        cluster.until(lambda: cluster.step >= 5, "five steps")
        cluster.add_fault(device="0", **UNKNOWN)
        cluster.until(lambda: cluster.seats[0].device == "3", "a step on the spare")
        cluster.add_fault(where="data", how="ESTALE", until_s=time.time() + 5)
        assert cluster.finish() == 0
    assert (cluster.weights(), skipped(cluster.folder)) == (expected, [])
    assert "without the warm fork server" not in cluster.output


def test_a_script_whose_loop_is_not_found_outlives_a_broken_device_and_an_outage(
    tmp_path, expected
):
    with unchanged_job(tmp_path, loops=False) as cluster:
        cluster.start_all("a")
        cluster.until(lambda: cluster.step >= 5, "five steps")
        cluster.add_fault(device="1", where="device", how="raise", text=ECC)
        cluster.until(lambda: cluster.seats[1].device == "3", "a step on the spare")
        cluster.add_fault(node="a", where="data", how="ESTALE")
        cluster.until(lambda: cluster.board.waiting, "a wait")
        assert cluster.board.waiting.subject == "storage"
        cluster.repair("a")
        assert cluster.finish() == 0 and NOT_FOUND in cluster.output
    assert cluster.weights() == expected
    assert [seat.device for seat in cluster.seats] == ["0", "3", "2"]


@pytest.mark.parametrize("loops", [True, False], ids=["found", "not found"])
def test_the_broken_node_of_an_unchanged_loop_is_replaced(tmp_path, expected, loops):
    with unchanged_job(tmp_path, loops=loops, size="3:3", workers=1, devices="0") as cluster:
        cluster.start_all("abcd")
        cluster.until(lambda: cluster.step >= 25, "the first snapshot")
        cluster.add_fault(node="b", where="device", how="raise", text=ECC)
        assert cluster.finish() == 0
    assert (cluster.weights(), [seat.node for seat in cluster.seats]) == (expected, ["a", "d", "c"])
    assert (NOT_FOUND in cluster.output) != loops
    assert steps_of_rank_0(cluster).count(1) == (1 if loops else 2)


def test_a_broken_node_0_is_replaced_and_the_report_has_the_cause(tmp_path, expected):
    with job(tmp_path, size="3:3", workers=1, devices="0") as cluster:
        cluster.start_all("abcd")
        cluster.until(lambda: cluster.step >= 5, "five steps")
        cluster.add_fault(node="a", where="device", how="abort", text=ECC)
        assert cluster.finish() == 0
    assert (cluster.weights(), [seat.node for seat in cluster.seats]) == (expected, ["d", "b", "c"])
    (incident,) = ask("report", tmp_path)["incidents"]
    assert (incident["cause"]["kind"], incident["evicted"]) == ("device", "a")


def test_without_a_spare_the_nodes_exchange_their_ranks_and_the_job_names_the_broken_one(tmp_path):
    with job(tmp_path, size="2", workers=1, devices="") as cluster:
        cluster.start_all("ab")
        cluster.until(lambda: cluster.step >= 5, "five steps")
        cluster.add_fault(node="b", **UNKNOWN)
        assert cluster.finish() == 5
        assert "Repair or replace b, or give the job a spare." in cluster.output and not skipped(
            tmp_path
        )


@pytest.mark.parametrize("bug", ["sample", "nan"])
def test_a_bad_sample_follows_its_rank_to_another_node_and_is_skipped(tmp_path, bug):
    with job(tmp_path, 10, bug, size="2", workers=1, devices="") as cluster:
        cluster.start_all("ab")
        assert cluster.finish() == 0 and "exchange their ranks" in cluster.output
    assert (skipped(tmp_path), cluster.board.excluded, [seat.node for seat in cluster.seats]) == (
        ["000000000006-skip.json"],
        (),
        ["a", "b"],
    )


def test_status_says_what_the_job_waits_for_before_and_after_its_run_exists(tmp_path, expected):
    with job(tmp_path, attach=True) as cluster:
        for subject, fault in (
            (
                "a service",
                {"where": "start", "how": "http", "text": "429 Client Error: Too Many Requests"},
            ),
            ("storage", {"where": "data", "how": "ESTALE"}),
            ("the network", {"where": "device", "how": "abort", "text": INFINIBAND}),
        ):
            cluster.add_fault(node="a", **fault)
            cluster.start_all("a" if not cluster.nodes else "")
            cluster.until(
                lambda: (waiting := cluster.board.waiting) and waiting.lasted_s > 3, "a wait"
            )
            status, step = ask("status", tmp_path), cluster.step
            assert (status["state"], status["waiting"]["subject"]) == ("recovering", subject)
            cluster.repair("a")
            cluster.until(
                lambda step=step: cluster.step > step + 2 and cluster.board.waiting is None,
                "more steps",
            )
        assert cluster.finish() == 0
    assert (cluster.weights(), skipped(tmp_path), cluster.board.excluded) == (expected, [], ())
    assert ask("report", tmp_path)["lost_s"]["outage"] > 0


@pytest.mark.usefixtures("can_mount")
@pytest.mark.parametrize(("code", "size"), [("EIO", "1"), ("ESTALE", "1"), ("ENOTCONN", "3")])
def test_an_outage_of_the_file_server_with_the_data_and_the_run_is_waited_out(
    tmp_path, expected, code, size
):
    (export := tmp_path / "server").mkdir()
    down, shape = tmp_path / "server.down", {} if size == "1" else {"size": size, "workers": 1}
    with (
        nfs_like.mounted(export, tmp_path / "mount") as mount,
        job(tmp_path, **shape, env=ENV | {"RUN": str(mount / "run")}) as cluster,
    ):
        cluster.start_all("abc"[: int(size)])
        cluster.until(lambda: cluster.step >= 5, "five steps")
        down.write_text(code)
        cluster.add_fault(where="data", how="ESTALE", until_s=time.time() + 30)
        cluster.until(lambda: time.time() > cluster.faults[0]["until_s"], "the end of the outage")
        down.unlink()
        assert cluster.finish() == 0
        assert cluster.weights() == expected and not skipped(mount)
        assert json.loads(
            CliRunner().invoke(app, ["certify", str(mount / "run"), "--json"]).stdout
        )["certified"]


@pytest.mark.usefixtures("can_mount")
@pytest.mark.deadline
def test_a_hang_on_a_hard_mount_is_an_outage(tmp_path, expected):
    (export := tmp_path / "server").mkdir()
    env = ENV | {"DATA": str(tmp_path / "mount" / "rows"), "UNBROKEN_HANG_TIMEOUT": "5s"}
    with nfs_like.mounted(export, tmp_path / "mount"), job(tmp_path, env=env) as cluster:
        cluster.start_all("a")
        cluster.until(lambda: cluster.step >= 5, "five steps")
        (tmp_path / "server.down").write_text("hard")
        try:
            cluster.until(
                lambda: (ask("status", tmp_path)["late"] or {}).get("kind") == "storage",
                "the diagnosis",
                120,
            )
            cluster.until(lambda: any(tmp_path.glob("run/hangs/*")), "the alarm", 120)
        finally:  # until then, the workers cannot be killed
            (tmp_path / "server.down").unlink()
        assert cluster.finish() == 0 and "may be an outage" in cluster.output
    assert cluster.weights() == expected


def test_a_spare_whose_collectives_fail_is_found_before_it_gets_ranks(tmp_path):
    with job(tmp_path, 200, size="2:2", workers=1, devices="0") as cluster:
        cluster.start_all("ab")
        spare = cluster.start("c", GLOO_SOCKET_IFNAME="missing0")
        cluster.until(lambda: "as a spare" in spare.stderr, "the first spare")
        cluster.start_all("d")
        cluster.nodes.pop("b").kill()
        assert cluster.finish() == 0
    assert "c" not in {step.node for step in cluster.steps}
    assert [move.standing for move in cluster.board.excluded] == ["c is set aside"]


def test_a_slow_device_is_replaced_without_repeating_a_step(tmp_path):
    with job(tmp_path, 5000, workers=2, devices="0,1,2", env={"PAUSE_S": "0.02"}) as cluster:
        cluster.add_fault(device="1", where="device", how="slow")
        cluster.start_all("a")
        cluster.until(
            lambda: [seat.device for seat in cluster.seats] == ["0", "2"], "steps on the spare"
        )
        numbers = steps_of_rank_0(cluster)
        assert numbers == list(range(1, len(numbers) + 1))
        cluster.until(lambda: cluster.board.excluded, "the board")
        assert "times as long as its peers" in cluster.board.excluded[0].reason


@pytest.mark.parametrize(
    ("nodes", "shape", "slow", "after"),
    [
        ("a", {"workers": 2, "devices": "0,1,2"}, {"device": "1"}, ["a0", "a2"]),
        ("abc", {"size": "2:2", "workers": 1, "devices": "0"}, {"node": "b"}, ["a0", "c0"]),
    ],
    ids=["device", "node"],
)
def test_the_slow_part_of_an_unchanged_loop_is_replaced(tmp_path, nodes, shape, slow, after):
    with unchanged_job(tmp_path, 5000, loops=True, pause_s=0.02, **shape) as cluster:
        cluster.add_fault(where="device", how="slow", **slow)
        cluster.start_all(nodes)
        cluster.until(
            lambda: [seat.node + seat.device for seat in cluster.seats] == after,
            "steps on the spare",
        )
        numbers = steps_of_rank_0(cluster)
        assert numbers == list(range(1, len(numbers) + 1)), "no step was repeated"
        cluster.until(lambda: cluster.board.excluded, "the board")
        assert "times as long as its peers" in cluster.board.excluded[0].reason


def test_an_attached_job_lists_its_evicted_first_node_and_trains_on_while_that_is_rebooted(
    tmp_path,
):
    with job(tmp_path, 5000, size="2:2", workers=1, devices="0", attach=True) as cluster:
        cluster.start_all("abc")
        cluster.until(lambda: cluster.step >= 5, "five steps")
        cluster.add_fault(node="a", where="device", how="raise", text=ECC)
        cluster.until(
            lambda: [seat.node for seat in cluster.seats] == ["c", "b"], "steps on the spare"
        )
        workers, step = [seat.pid for seat in cluster.seats], cluster.step
        cluster.until(lambda: cluster.step >= step + 30, "thirty more steps")
        assert [move.part.node for move in cluster.board.excluded] == ["a"]

        cluster.nodes.pop("a").kill()  # it has led the job so far
        cluster.until(lambda: "now leads the job" in cluster.output, "a new leader")
        step = cluster.step
        cluster.until(lambda: cluster.step >= step + 30, "steps under the new leader")
        assert [seat.pid for seat in cluster.seats] == workers
