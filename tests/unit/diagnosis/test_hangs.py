"""From the ranks' stacks and collectives to one or two sentences."""

import json
import os
import random
import sys
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from torch._C import _distributed_c10d as c10d

from tests.rigs.flight_recorder import record_all_reduce
from unbroken.agent.hang import RankStall, Stall, Timer, judge
from unbroken.agent.heartbeat import Phase
from unbroken.diagnosis import collectives
from unbroken.diagnosis.collectives import Call, Recording
from unbroken.diagnosis.evidence import Evidence, Sample, examine
from unbroken.diagnosis.hangs import diagnose
from unbroken.diagnosis.ranks import name_ranks
from unbroken.diagnosis.stacks import Frame, loader_work, parse_dump, place_of

SITE, STANDARD = "/env/lib/python3.11/site-packages/", "/usr/lib/python3.11/"
BACKWARD = Frame(SITE + "torch/autograd/graph.py", 979, "_engine_run_backward")
DONE = Call("g", 6, "all_reduce", "20 Float")


def script(line, function="<module>"):
    return Frame("/srv/train.py", line, function)


def c10d_call(name):
    return Frame(SITE + "torch/distributed/distributed_c10d.py", 3000, name)


def pending(name="all_reduce", size="20 Float", **more):
    return Call("g", 7, name, size, is_pending=True, **more)


def seen(*stack, call=None, recorded=True, reads_device=False, **facts):
    sample = Sample(
        stack,
        Recording((DONE, call) if call else (DONE,), 9) if recorded else Recording(),
        reads_device,
    )
    return examine(sample, sample, **facts)


def among(usual, odd, size=3):
    return diagnose(dict.fromkeys(range(size), usual) | {1: odd}, size)


IN_BACKWARD = seen(BACKWARD, script(41), call=pending())
IN_STEP = seen(script(45), is_in_step_collective=True)
IN_FETCH = seen(script(16, "fetch_shard"), script(38))
IN_BARRIER = seen(c10d_call("barrier"), script(44), call=pending("barrier", ""))


def in_read(**call):
    return seen(
        script(50), call=pending(line="train.py:41", **call), reads_device=True, is_busy=True
    )


@pytest.mark.parametrize(
    ("usual", "odd", "kind", "text"),
    [
        (
            IN_BACKWARD,
            IN_FETCH,
            "stuck",
            "Rank 1 is stuck at train.py:16 (fetch_shard). Ranks 0 and 2 wait for it in backward.",
        ),
        (
            in_read(),
            IN_FETCH,
            "stuck",
            "Rank 1 is stuck at train.py:16 (fetch_shard). Ranks 0 and 2 wait for it in "
            "all_reduce.",
        ),
        (
            IN_STEP,
            Evidence("frozen"),
            "frozen",
            "Rank 1 is frozen by a signal. Ranks 0 and 2 wait for it in the step's collective.",
        ),
        (
            seen(BACKWARD, script(41), recorded=False),
            seen(script(16), recorded=False),
            "stuck",
            "Rank 1 is stuck at train.py:16. Ranks 0 and 2 wait for it in backward.",
        ),
        (
            IN_BACKWARD,
            IN_BARRIER,
            "mismatch",
            "Rank 1 called barrier at train.py:44, but ranks 0 and 2 called all_reduce of 20 "
            "Float at train.py:41.",
        ),
        (
            in_read(),
            in_read(size="1,024 Float"),
            "mismatch",
            "Rank 1 called all_reduce of 1,024 Float at train.py:41, but ranks 0 and 2 called "
            "all_reduce of 20 Float at train.py:41.",
        ),
        (
            IN_STEP,
            IN_BARRIER,
            "mismatch",
            "Rank 1 is in barrier at train.py:44, which ranks 0 and 2 did not call. Ranks 0 and 2 "
            "wait in the step's collective at train.py:45, which rank 1 did not call.",
        ),
        (
            in_read(has_started=True),
            in_read(),
            "device",
            "The device of rank 1 has not reached all_reduce of 20 Float at train.py:41. Ranks 0 "
            "and 2 wait for it in all_reduce.",
        ),
        (
            seen(script(41), call=replace(pending(), number=8)),
            seen(script(39), call=pending("broadcast")),
            "device",
            "The device of rank 1 has not finished broadcast of 20 Float at train.py:39. Ranks 0 "
            "and 2 wait for it in all_reduce.",
        ),
        (
            in_read(),
            seen(script(30), reads_device=True, is_busy=True),
            "device",
            "Rank 1 is stuck on its device at train.py:30. Ranks 0 and 2 wait for it in "
            "all_reduce.",
        ),
        (
            IN_BACKWARD,
            seen(script(9, "evaluate"), is_busy=True),
            "working",
            "Rank 1 is evaluating at train.py:9 (evaluate). Ranks 0 and 2 wait for it in backward.",
        ),
    ],
)
def test_the_odd_rank_is_named_and_the_text_stays_short(usual, odd, kind, text):
    found = among(usual, odd)
    assert (found.kind, found.ranks, found.text) == (kind, (1,), text)
    large = among(usual, odd, 1000)
    assert (large.ranks, large.text) == ((1,), text.replace("0 and 2", "0 and 2 to 999"))


@pytest.mark.parametrize(
    ("ranks", "size", "words"),
    [
        (
            [in_read()] * 3,
            3,
            "The cause is unknown. Ranks 0 to 2 wait in all_reduce of 20 Float at train.py:41.",
        ),
        ([in_read(has_started=True)] * 3, 3, "The cause is unknown"),
        ([in_read(has_started=True), in_read(), in_read()], 3, "The cause is unknown"),
        (
            [IN_BACKWARD, IN_BARRIER],
            2,
            "Rank 1 called barrier at train.py:44, but rank 0 called all_reduce",
        ),
        ([IN_STEP, IN_BARRIER], 2, "which rank 0 did not call"),
        ([IN_BACKWARD, IN_BARRIER, IN_BACKWARD], 4, "nothing is known about rank 3"),
        (
            [IN_BACKWARD, IN_FETCH, seen(script(20))],
            3,
            "Rank 1 is stuck at train.py:16 (fetch_shard). Rank 2 is stuck at train.py:20",
        ),
        ([IN_FETCH] * 3, 3, "All 3 ranks are stuck at train.py:16 (fetch_shard)."),
        (
            [IN_BACKWARD, seen(c10d_call("recv"), script(7)), IN_BACKWARD],
            3,
            "The cause is unknown. Rank 1 waits in recv at train.py:7",
        ),
    ],
)
def test_I20_nobody_is_blamed_unless_the_evidence_singles_them_out(ranks, size, words):
    found = diagnose(dict(enumerate(ranks)), size)
    assert found.ranks == () and found.kind != "device"
    assert words in found.text


def test_the_text_is_short_when_every_rank_is_somewhere_else():
    assert len(diagnose({rank: seen(script(rank)) for rank in range(1000)}, 1000).text) < 200
    assert len(name_ranks(random.Random(0).sample(range(100_000), 5000))) < 80


@pytest.mark.parametrize(
    ("stack", "task"),
    [
        (
            (
                Frame(STANDARD + "subprocess.py", 1, "wait"),
                Frame(SITE + "torch/_inductor/codecache.py", 1, "load"),
                script(3),
            ),
            "compiling",
        ),
        (
            (
                script(9, "forward"),
                Frame(SITE + "torch/_dynamo/eval_frame.py", 1, "compile_wrapper"),
                script(3),
            ),
            "",
        ),
        ((Frame(SITE + "torch/serialization.py", 1, "_save"), script(3)), "saving"),
        (
            (script(9, "score"), Frame(SITE + "transformers/trainer.py", 1, "evaluation_loop")),
            "evaluating",
        ),
        (
            (
                script(9, "on_log"),
                Frame(SITE + "transformers/trainer.py", 1, "_maybe_log_save_evaluate"),
            ),
            "",
        ),
        ((script(9, "fetch"), script(3, "eval_and_train")), ""),
    ],
)
def test_long_tasks_are_recognised_by_their_frames(stack, task):
    assert seen(*stack).task == task


def test_other_functions_and_more_collectives_are_progress_but_other_lines_are_not():
    def state(stack, count=9):
        return examine(
            Sample((script(5, "poll"),), Recording((), 9)),
            Sample(stack, Recording((pending(),), count)),
        ).state

    assert (
        state((script(6, "poll"),))
        == state((Frame(STANDARD + "pathlib.py", 1, "exists"), script(5, "poll")))
        == "waiting"
    )
    assert state((script(20, "forward"),)) == state((script(5, "poll"),), count=10) == "working"


@pytest.mark.parametrize(
    ("file", "is_debugger"),
    [
        (STANDARD + "pdb.py", True),
        (SITE + "_pydevd_bundle/pydevd_frame.py", True),
        ("/srv/my_pdb.py", False),
    ],
)
def test_a_prompt_is_seen_in_the_stack(file, is_debugger):
    assert (seen(Frame(file, 1, "prompt"), script(3)).state == "debugged") is is_debugger


def test_a_dump_gives_the_main_thread_and_what_autograds_thread_runs_for_it():
    dump = f"""Thread 0x01 (most recent call first):
  File "{STANDARD}threading.py", line 1 in _bootstrap

Thread 0x02 (most recent call first):
  File "/a b/hooks.py", line 12 in watch

Current thread 0x03 (most recent call first):
  File "{BACKWARD.file}", line 979 in {BACKWARD.function}
  File "/srv/train.py", line 41 in <module>
  File "half"""
    assert parse_dump(dump) == (Frame("/a b/hooks.py", 12, "watch"), BACKWARD, script(41))
    assert (
        place_of(parse_dump(dump)[1:])
        == "train.py:41, inside torch/autograd/graph.py:979 (_engine_run_backward)"
    )


def test_an_idle_loader_worker_is_not_at_the_line_where_it_was_forked():
    outer = (Frame(SITE + "torch/utils/data/_utils/worker.py", 300, "_worker_loop"), script(38))
    assert loader_work((Frame(STANDARD + "selectors.py", 1, "select"), *outer)) == ()
    assert place_of(loader_work((script(16, "__getitem__"), *outer))) == "train.py:16 (__getitem__)"


def test_the_installed_recorder_gives_names_sizes_and_lines():
    record_all_reduce(4, 256)
    dump = json.loads(c10d._dump_fr_trace_json())
    last = dump["entries"][-1] | {"state": "scheduled", "retired": False}
    lines = collectives.unfinished_lines(lambda *_: c10d._dump_fr_trace())  # finished calls too
    (call,) = collectives.parse(json.dumps({"entries": [last]}).encode(), lines).calls
    assert (call.group, call.name, call.size, call.is_pending) == (
        "gloo:0",
        "all_reduce",
        "1,024 Float",
        True,
    )
    assert call.line.startswith("flight_recorder.py:")
    assert collectives.read_recorders().count == last["record_id"] + 1


@pytest.mark.parametrize("name", ["nccl2", "nccl-lazy"])
def test_recorders_that_are_found_by_their_backends_name_are_read(name, monkeypatch):
    entry = {
        "record_id": 4,
        "pg_id": 0,
        "collective_seq_id": 5,
        "process_group": ["0", ""],
        "profiling_name": f"{name}:all_reduce",
    }

    def dump_json(collectives, only_active, backend="gloo"):
        return json.dumps(
            {"entries": [entry | {"state": "scheduled"}] if backend == name else []}
        ).encode()

    def dump(collectives, stacks, only_active, backend="gloo"):
        return {4: "train.py:41"} if backend == name else {}

    monkeypatch.setitem(
        sys.modules,
        c10d.__name__,
        SimpleNamespace(_dump_fr_trace_json=dump_json, _dump_fr_trace=dump),
    )
    monkeypatch.setattr(collectives, "unfinished_lines", lambda dump: dump(True, True, True))
    assert collectives.read_recorders() == Recording(
        (Call(f"{name}:0", 5, "all_reduce", is_pending=True, line="train.py:41"),), 5
    )


def test_a_rank_that_spins_at_one_line_behind_its_device_does_not_count_as_working():
    def at(line, has_queued_work=True):
        stack = (Frame(SITE + "transformers/trainer.py", line, "_inner_training_loop"), script(60))
        return Sample(stack, Recording((DONE,), 9), has_queued_work=has_queued_work)

    assert among(IN_BACKWARD, examine(at(1922), at(1922), is_busy=True)).text.startswith(
        "Rank 1 is stuck on its device at train.py:60"
    )
    assert examine(at(1900), at(1922), is_busy=True).state == "working"
    assert examine(at(1922, False), at(1922), is_busy=True).state == "working"
    assert examine(at(1922), at(1922, False), is_busy=True).state == "working"


def test_an_optimizer_may_keep_its_device_busy_at_one_line_but_its_closure_may_not():
    step = (Frame(SITE + "torch/optim/optimizer.py", 500, "wrapper"), script(60))
    update = Sample(
        (Frame(SITE + "soap.py", 9, "factorise"), *step),
        Recording((DONE,), 9),
        has_queued_work=True,
    )
    closure = Sample(
        (script(20, "training_step"), script(30, "closure"), *step),
        Recording((DONE,), 9),
        has_queued_work=True,
    )
    assert [examine(one, one, is_busy=True).state for one in (update, closure)] == [
        "working",
        "stuck",
    ]


def test_each_live_group_gives_its_first_unfinished_call_and_the_one_before():
    def entry(pg_id, number, state, name="nccl:all_reduce_barrier", **more):
        ids = {"record_id": number, "pg_id": pg_id, "collective_seq_id": number}
        return ids | {"process_group": ["0", ""], "profiling_name": name, "state": state} | more

    destroyed = entry(0, 90, "scheduled")
    entries = [
        destroyed,
        entry(1, 1, "completed"),
        entry(1, 2, "completed"),
        entry(1, 3, "started"),
        entry(1, 4, "scheduled"),
    ]
    entries.insert(1, entry(1, 1, "scheduled", "nccl:part_of_a_coalesced_call"))
    entries.append(entry(1, 4, "scheduled", "nccl:send 0->1", is_p2p=True))
    calls = collectives.parse(json.dumps({"entries": entries}).encode()).calls
    assert [(call.group, call.number, call.name, call.has_started) for call in calls] == [
        ("", 4, "send", False),
        ("nccl:0", 2, "barrier", False),
        ("nccl:0", 3, "barrier", True),
    ]
    assert collectives.parse(b'{"entries": [{"new": 1}]}') == Recording()


def in_first_barrier(group_size):
    """The other ranks have no record of this group, as when an engine reduces in its own."""
    call = Call("other", 1, "barrier", is_pending=True, group_size=group_size)
    return seen(c10d_call("barrier"), script(44), call=call)


OWN_EXCHANGE = Frame(SITE + "unbroken/training/collectives/exchange.py", 90, "share")
IN_OWN_COLLECTIVE = seen(OWN_EXCHANGE, script(45))


@pytest.mark.parametrize("usual", [IN_STEP, IN_OWN_COLLECTIVE])
@pytest.mark.parametrize("group_size", [2, 3])
def test_a_collective_that_the_others_have_never_called_is_a_mismatch(usual, group_size):
    found = among(usual, in_first_barrier(group_size))
    assert (found.kind, found.ranks, found.place) == ("mismatch", (1,), "train.py:44")


def test_a_mismatch_is_found_among_ranks_in_three_places():
    elsewhere = seen(script(60), is_in_step_collective=True)
    found = diagnose({0: in_first_barrier(3), 1: IN_STEP, 2: elsewhere}, 3)
    assert (found.kind, found.ranks) == ("mismatch", ())


def test_a_slow_collective_that_all_its_members_have_called_is_no_mismatch():
    ranks = {0: in_first_barrier(2), 1: in_first_barrier(2), 2: IN_STEP}
    assert diagnose(ranks, 3).kind == "unknown"


def test_a_library_on_the_search_path_is_not_the_script():
    library = Frame(f"{os.path.dirname(os.__file__)}/deepspeed/comm/torch.py", 594, "barrier")
    assert library.module == "deepspeed/comm/torch.py"
    assert Frame("/srv/deepspeed/train.py", 1, "main").is_script


def waiting_at(line, name, inputs=12, backend="gloo", number=7, group="0", group_size=2):
    """A rank that waits in a collective, as the flight recorder shows it."""
    entry = {
        "record_id": 9,
        "pg_id": 0,
        "collective_seq_id": number,
        "process_group": [group, ""],
        "profiling_name": f"{backend}:{name}",
        "input_sizes": [[inputs]],
        "input_dtypes": ["Float"],
    }
    (call,) = collectives.parse(json.dumps({"entries": [entry]}).encode()).calls
    return seen(c10d_call(name), script(line), call=replace(call, group_size=group_size))


@pytest.mark.parametrize(
    ("name", "backend", "is_proven"),
    [("all_gather", "gloo", True), ("all_gather", "nccl", False), ("all_to_all", "gloo", False)],
)
def test_ranks_in_one_collective_at_different_lines_are_a_mismatch(name, backend, is_proven):
    ranks = {0: waiting_at(44, name, 12, backend), 1: waiting_at(47, name, 16, backend)}
    found = diagnose(ranks, 2)
    assert found.kind == "mismatch" and "train.py:44" in found.text and "train.py:47" in found.text
    stall = Stall(
        ranks=tuple(RankStall(rank, Phase.UNIT, one) for rank, one in ranks.items()),
        world_size=2,
        limit_s=500,
    )
    assert judge([stall], Timer(0, 100, 100)).is_overdue == is_proven


@pytest.mark.parametrize(
    "ranks",
    [
        [waiting_at(44, "all_to_all"), waiting_at(44, "all_to_all", 16)],
        [waiting_at(44, "all_to_all"), waiting_at(47, "all_to_all", number=8)],
        [waiting_at(44, "all_gather"), waiting_at(47, "all_gather")],
        [waiting_at(44, "broadcast"), waiting_at(47, "broadcast")],
        [waiting_at(44, "gather"), waiting_at(47, "gather", 16)],
        [waiting_at(44, "barrier"), waiting_at(47, "barrier")],
        [seen(script(9, "save"), is_busy=True), waiting_at(47, "all_gather")],
        [seen(script(9, "save")), waiting_at(47, "all_gather")],
        [seen(c10d_call("send"), script(44)), seen(c10d_call("recv"), script(47))],
        [waiting_at(44 + stage, "all_to_all", group=str(stage)) for stage in (0, 0, 1, 1)],
        [waiting_at(44 + stage, "all_reduce") for stage in (0, 1)],
        [
            *(waiting_at(line, "all_to_all", group_size=3) for line in (44, 47)),
            seen(c10d_call("recv"), script(50)),
        ],
    ],
    ids=[
        "experts get different amounts",
        "one rank is a collective ahead",
        "the sizes agree",
        "rank 0 sends from its own branch",
        "rank 0 gathers for its save",
        "each branch has a barrier",
        "rank 0 saves",
        "rank 0 waits in its save",
        "a pipeline transfers",
        "each stage of a pipeline has its group",
        "a pipeline sums its tied weights",
        "a member is still on its way",
    ],
)
def test_a_slow_job_whose_ranks_are_at_different_lines_is_no_mismatch(ranks):
    assert diagnose(dict(enumerate(ranks)), len(ranks)).kind != "mismatch"


def test_a_rank_that_has_got_past_the_mismatch_is_named_with_its_present_line():
    ahead = waiting_at(47, "all_gather", 4, number=8)
    (passed,) = waiting_at(47, "all_gather", 20).calls[1:]
    ahead = replace(ahead, calls=(replace(passed, is_pending=False), ahead.calls[1]))
    assert diagnose({0: waiting_at(44, "all_gather", 2), 1: ahead}, 2).text == (
        "Rank 1 called all_gather of 20 Float, but rank 0 called all_gather of 2 Float at "
        "train.py:44. Rank 1 now waits at train.py:47."
    )
