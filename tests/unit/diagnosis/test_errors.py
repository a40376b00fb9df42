"""From a worker's error to its cause and remedy."""

import contextlib
import json
import os
import signal

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from unbroken.cluster.launcher.progress import Progress
from unbroken.cluster.launcher.root_cause import explain, root_cause
from unbroken.cluster.pool.links import WorkerLinks
from unbroken.core.host.cgroups import oom_kills
from unbroken.core.journal.records import parse
from unbroken.core.restarts.failures import Failure
from unbroken.core.restarts.restart_policy import Options, decide
from unbroken.diagnosis.causes import Cause, GiveUpReport
from unbroken.diagnosis.errors import kind_of
from unbroken.diagnosis.hangs import Late
from unbroken.worker.last_words import STACK_SUFFIX, is_first_report

SITE = "/env/lib/python3.11/site-packages/"
LOST_PEER = (
    "RuntimeError: [/src/gloo/gloo/transport/tcp/pair.cc:537] Read error [127.0.0.1]:43136: "
    "Connection reset by peer."
)
TIMEOUT = (
    "RuntimeError: [/src/gloo/gloo/transport/tcp/unbound_buffer.cc:78] Timed out waiting 3000ms "
    "for recv operation to complete"
)
TRACE = (
    'Traceback (most recent call last):\n  File "/srv/train.py", line 40, in <module>\n  File '
    '"/srv/train.py", line 12, in loss\n'
)
IN_LOADER = f"""KeyError: Caught KeyError in DataLoader worker process 0.
Original Traceback (most recent call last):
  File "{SITE}torch/utils/data/_utils/fetch.py", line 52, in fetch
    data = [self.dataset[idx] for idx in possibly_batched_index]
  File "/srv/data.py", line 16, in __getitem__
    return labels[name]
KeyError: 'dog'
"""


@pytest.mark.parametrize(
    ("message", "kind"),
    [
        ("KeyError: 'dog'", "script"),
        ("RuntimeError: CUDA error: device-side assert triggered", "script"),
        ("MemoryError", "host_memory"),
        ("numpy._core._exceptions._ArrayMemoryError: Unable to allocate 7 TiB", "host_memory"),
        (
            "RuntimeError: [enforce fail at alloc_cpu.cpp:127] err == 0. DefaultCPUAllocator: "
            "can't allocate memory",
            "host_memory",
        ),
        ("torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB", "device_memory"),
        ("torch.AcceleratorError: CUDA error: out of memory", "device_memory"),
        ("torch.AcceleratorError: CUDA error: uncorrectable ECC error encountered", "device"),
        (
            "torch.distributed.DistBackendError: NCCL error in: NCCLUtils.cpp:77, "
            "ncclSystemError: System call failed",
            "network",
        ),
        ("torch.distributed.DistNetworkError: The client socket has timed out", "network"),
        ("requests.exceptions.ConnectionError: Max retries exceeded", "service"),
        (
            "torch.distributed.DistBackendError: NCCL error: remote process exited or there was a "
            "network error",
            "peer",
        ),
        (
            "unbroken.core.errors.StepLost: step 5 was applied, but the connection between the "
            "ranks is lost",
            "peer",
        ),
        (LOST_PEER, "peer"),
        (TIMEOUT, "timeout"),
    ],
)
def test_an_error_is_classified_by_its_message(message, kind):
    assert kind_of(message) == kind


def explained(folder, ends, progress=Progress(), *, stacks=None, kinds="", **facts):  # noqa: B008
    """`ends` has each failed rank's message or signal, in the order of their ends."""
    files = {rank: str(folder / f"{rank}.json") for rank in range(3)}
    failed = {}
    for rank, end in ends.items():
        failed[rank] = (1 if isinstance(end, str) else -end, files[rank])
        if isinstance(end, str):
            extra = {"py_callstack": TRACE + end, "batch": "batch 7 of epoch 1", "kinds": kinds}
            (folder / f"{rank}.json").write_text(
                json.dumps({"message": {"message": end, "extraInfo": extra}})
            )
    for rank, line in (stacks or {}).items():
        (folder / f"{rank}.json{STACK_SUFFIX}").write_text(
            f'Thread (most recent call first):\n  File "/srv/train.py", line {line} in read\n'
        )
    rank, error = root_cause(failed)
    failure = Failure(
        at_s=0,
        codes=tuple((rank, code) for rank, (code, _) in failed.items()),
        rank=rank,
        error=error,
        step=90,
    )
    return explain(failure, files, progress, **{"was_oom_kill": False} | facts)


STUCK = Late(
    kind="stuck", rank=1, text="Rank 1 is stuck at train.py:16.", line="train.py:16", seconds=600
)
WHERE = "in step 90 (batch 7 of epoch 1)"


@pytest.mark.parametrize(
    ("ends", "more", "kind", "text"),
    [
        (
            {0: LOST_PEER, 1: "KeyError: 'dog'"},
            {},
            "script",
            f"Rank 1 on n1 failed at train.py:12 (loss) {WHERE}: KeyError: 'dog'.",
        ),
        (
            {1: IN_LOADER},
            {},
            "data",
            f"Rank 1 on n1 failed at data.py:16 (__getitem__) {WHERE}: KeyError: 'dog'.",
        ),
        (
            {0: LOST_PEER, 1: signal.SIGKILL},
            {"was_oom_kill": True},
            "host_memory",
            "Rank 1 on n1 failed in step 90: SIGKILL: the kernel's OOM killer has ended it.",
        ),
        (
            # Rank 1 was slow to exit, and the watchdog ended both.
            {0: signal.SIGKILL, 1: "KeyError: 'dog'"},
            {"progress": Progress(hang="Rank 1 is busy.", hanging=1)},
            "script",
            f"Rank 1 on n1 failed at train.py:12 (loss) {WHERE}: KeyError: 'dog'.",
        ),
        ({0: TIMEOUT}, {"progress": Progress(late=STUCK)}, "hang", STUCK.text),
        ({0: signal.SIGABRT}, {"progress": Progress(late=STUCK)}, "hang", STUCK.text),
        (
            {0: TIMEOUT, 2: LOST_PEER},
            {"stacks": {1: 16}},
            "hang",
            "Rank 1 is stuck at train.py:16 (read). Ranks 0 and 2 wait for it in a collective.",
        ),
    ],
)
def test_I20_the_first_cause_is_named_and_no_device_is_blamed_for_it(
    tmp_path, ends, more, kind, text
):
    failure = explained(tmp_path, ends, **more)
    assert (failure.rank, failure.kind, Cause.of(failure, "n1").text) == (1, kind, text)
    assert not failure.broken


BUSY = replace(STUCK, kind="working")
WATCHDOG, GROUP, OURS = "UNBROKEN_HANG_TIMEOUT", "ddp_timeout", "UNBROKEN_COLLECTIVE_TIMEOUT"
OWN_TIMEOUT = "unbroken.core.errors.StepLost: step 90: " + TIMEOUT.partition(": ")[2]
DEVICE_TIMEOUT = "unbroken.core.errors.StepLost: step 90: the backend reported TIMEOUT"


@pytest.mark.parametrize("late", [STUCK, BUSY, None], ids=["stuck", "busy", "nobody"])
@pytest.mark.parametrize(
    ("end", "facts", "timer"),
    [
        (TIMEOUT, {}, GROUP),
        (TIMEOUT, {"owns_world": True}, OURS),
        (OWN_TIMEOUT, {"kinds": "StepLost RuntimeError"}, OURS),
        (DEVICE_TIMEOUT, {"kinds": "StepLost RuntimeError"}, OURS),
        (signal.SIGKILL, {}, WATCHDOG),
    ],
    ids=["the script's group", "a group that we made", "our Gloo", "our NCCL", "the watchdog"],
)
def test_I32_only_the_timer_that_has_expired_is_advised(tmp_path, late, end, facts, timer):
    progress = Progress(late=late, hang="hang: words" if timer == WATCHDOG else "")
    remedy = Cause.of(explained(tmp_path, {0: end}, progress, **facts), "n1").remedy
    assert [name for name in (WATCHDOG, GROUP, OURS) if name in remedy] == [timer]


def test_I32_an_abort_by_nccls_watchdog_is_the_process_groups_timeout(tmp_path):
    failure = explained(tmp_path, {0: signal.SIGABRT}, Progress(late=STUCK))
    assert GROUP in Cause.of(failure, "n1").remedy and failure.stalled_s == STUCK.seconds


@pytest.mark.parametrize("kind", ["mismatch", "device", "storage"])
def test_I32_no_timer_is_advised_where_time_does_not_help(tmp_path, kind):
    failure = explained(tmp_path, {0: TIMEOUT}, Progress(late=replace(STUCK, kind=kind)))
    assert "timeout" not in Cause.of(failure, "n1").remedy.lower()


@pytest.mark.parametrize("error", ["DeepEP error: CPU recv timeout", "HCCL error EI0002"])
def test_I32_no_timer_is_advised_for_a_library_that_has_its_own(tmp_path, error):
    failure = explained(tmp_path, {0: f"RuntimeError: {error}"}, Progress(late=STUCK))
    assert failure.kind == "hang" and "timeout" not in Cause.of(failure, "n1").remedy.lower()


def test_I32_the_advised_variable_counts_before_the_first_loop(tmp_path, monkeypatch):
    monkeypatch.setenv("UNBROKEN_HANG_TIMEOUT", "2h")
    with contextlib.closing(WorkerLinks(str(tmp_path / "launch"))) as links:
        assert links.hang_timeout_s == 7200


def test_a_crash_has_its_line(tmp_path):
    failure = explained(
        tmp_path, {2: signal.SIGSEGV}, Progress(late=STUCK), was_oom_kill=True, stacks={2: 30}
    )
    assert (
        Cause.of(failure, "n1").text
        == "Rank 2 on n1 failed at train.py:30 (read) in step 90: SIGSEGV."
    )
    assert failure.kind == "unknown"


@pytest.mark.parametrize(
    ("kind", "rank", "counts"),
    [("device", 1, True), ("stuck", 1, False), ("mismatch", 1, False), ("unknown", -1, False)],
)
def test_I20_only_a_hang_on_the_device_is_the_devices(tmp_path, kind, rank, counts):
    failure = explained(
        tmp_path,
        {0: LOST_PEER},
        Progress(hang="hang: words", late=Late(kind=kind, rank=rank, text="words")),
    )
    assert (failure.rank, failure.kind == "device_hang") == (rank, counts)


@pytest.mark.parametrize("prefix", ["", "node 1 (n1): "])
def test_giving_up_says_the_rule_and_the_cause_once(tmp_path, prefix):
    failure = explained(tmp_path, {1: "KeyError: 'dog'"})
    failure = replace(failure, moment="computing")
    verdict = decide(0, [failure] * 3, Options())
    reason, failure = verdict.reason, verdict.applied_to(failure)
    gave_up = parse(to_builtins(GiveUpReport.of(prefix + reason, failure, "n1")), GiveUpReport)
    assert (
        gave_up.text
        == f"The launcher gave up: step 90 failed 3 times with the same error. {gave_up.cause.text}"
    )
    assert gave_up.remedy.startswith("Fix the error first") and "skip_bad_steps" in gave_up.remedy
    assert GiveUpReport.of("node 1 did not join within 5 s", failure, "n1").cause is None
    assert parse({"kind": "of a later release"}, Cause) is None


def test_a_traceback_is_printed_once_per_launch(tmp_path, monkeypatch):
    monkeypatch.setenv("UNBROKEN_LAUNCH_FILE", str(tmp_path / "launch"))
    firsts = []
    with open(tmp_path / "err", "w") as err:
        monkeypatch.setattr("sys.stderr", err)
        for fail in [lambda: {}["a"]] * 2 + [[].pop]:
            try:
                fail()
            except LookupError as error:
                firsts.append(is_first_report(error, error.__traceback__))
    assert firsts == [True, False, True]


def test_workers_with_a_pipe_each_share_one_traceback_and_a_silenced_one_does_not_use_it_up(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("UNBROKEN_LAUNCH_FILE", str(tmp_path / "launch"))
    firsts, pipes = [], [os.pipe(), os.pipe()]
    for stream in [os.devnull, *(writing for _, writing in pipes)]:
        with open(stream, "w") as err:
            monkeypatch.setattr("sys.stderr", err)
            firsts.append(is_first_report(KeyError(), None))
    for reading, _ in pipes:
        os.close(reading)
    assert firsts == [True, True, False]


@pytest.mark.parametrize(
    ("file", "expected"),
    [("job/memory.events", 2), ("memory/job/memory.oom_control", 2), ("other", 7)],
)
def test_oom_kills_are_counted_in_the_jobs_cgroup_if_it_says(tmp_path, file, expected):
    (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / file).write_text("oom_kill_disable 0\noom_kill 2\n")
    (tmp_path / "cgroup").write_text(
        "4:memory:/job\n" if file.startswith("memory") else "0::/job\n"
    )
    (tmp_path / "vmstat").write_text("oom_kill 7\n")
    assert oom_kills(str(tmp_path), str(tmp_path / "cgroup"), str(tmp_path / "vmstat")) == expected
