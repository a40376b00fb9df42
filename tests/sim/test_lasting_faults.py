"""Faults that are still there after a restart: what the leader finds them to follow, and what it
does about that.
"""

import random

import pytest
from msgspec.structs import replace

from tests.rigs.fleet import Fleet
from unbroken.core.restarts.devices import Devices
from unbroken.diagnosis.causes import GiveUpReport

ODD = {
    "kind": "script",
    "error": "exit code 1: RuntimeError: words that nobody knows",
    "is_skippable": True,
}
BUG = {"kind": "script", "error": "exit code 1: ValueError: wrong shape"}
SAMPLE = {"kind": "data", "error": "exit code 1: KeyError: 'dog'", "is_skippable": True}
ECC = {"kind": "device", "error": "exit code 1: uncorrectable ECC error", "broken": "device"}
KERNEL = {"kind": "device", "error": "exit code 1: an illegal memory access"}
HANG = {"kind": "hang", "error": "exit code 124: stuck", "code": 124}
KILL = {"kind": "unknown", "error": "SIGKILL", "code": -9}
STALE = {"kind": "storage", "error": "exit code 1: OSError: Stale file handle"}
LINK = {"kind": "network", "error": "SIGABRT: NET/IB: Got completion with error", "code": -6}
NO_DRIVER = {
    "kind": "node",
    "error": "exit code 1: Error 802: system not yet initialized",
    "step": None,
}

SPARE_NODE = {"nodes": "abc", "size": (2, 2), "devices": "wx"}


def on(place, symptom, first_step=5):
    """A fault of a node, such as "b", or of a device, such as "bx"."""
    return lambda seat: (
        symptom if (seat.node + seat.device).startswith(place) and seat.step >= first_step else None
    )


def on_rank(rank, symptom, step=5):
    return lambda seat: symptom if (seat.rank, seat.step) == (rank, step) else None


def outage(symptom, seconds, ranks=(1,)):
    return lambda seat: symptom if seat.rank in ranks and 10 <= seat.now_s < 10 + seconds else None


def test_clear_evidence_evicts_a_device_at_once_and_no_other_rank_moves():
    fleet = Fleet(on("aw", ECC), devices="wxyz", workers=3).run()
    assert (fleet.job.exit_code, fleet.rounds, fleet.left_out) == (
        0,
        ["aw ax ay", "az ax ay"],
        {"aw": "evict"},
    )


@pytest.mark.parametrize("symptom", [ODD, KERNEL, HANG, KILL], ids=lambda symptom: symptom["kind"])
@pytest.mark.parametrize(
    ("job", "place", "after"),
    [
        ({}, "ax", "aw ay"),
        (SPARE_NODE, "bx", "aw ax cw cx"),
        (SPARE_NODE, "a", "cw cx bw bx"),
        (SPARE_NODE | {"devices": ""}, "b", "a a c c"),
    ],
    ids=["spare device", "spare node", "node 0", "no devices"],
)
def test_a_failure_that_repeats_in_one_place_moves_to_a_spare(symptom, job, place, after):
    fleet = Fleet(on(place, symptom), **job).run()
    assert (fleet.job.exit_code, len(fleet.failures), fleet.rounds[-1], fleet.skipped) == (
        0,
        2,
        after,
        [],
    )


@pytest.mark.parametrize(
    ("job", "place", "after"),
    [
        ({"devices": "wxy", "workers": 3, "min_workers": 2}, "ax", "aw ay"),
        ({"nodes": "abc", "size": (2, 3), "devices": "wx"}, "b", "aw ax cw cx"),
        ({"nodes": "ab", "size": 2, "devices": "wx", "min_workers": 1}, "bx", "aw ax bw"),
    ],
)
def test_without_a_spare_an_exchange_proves_the_part_and_the_job_shrinks(job, place, after):
    fleet = Fleet(on(place, ODD), **job).run()
    assert (fleet.job.exit_code, fleet.rounds[-1], fleet.left_out, fleet.skipped) == (
        0,
        after,
        {place: "evict"},
        [],
    )


@pytest.mark.parametrize("symptom", [ODD, ECC, HANG], ids=lambda symptom: symptom["kind"])
@pytest.mark.parametrize(
    ("job", "place", "named"),
    [
        ({"devices": "wx"}, "ax", "device x of a"),
        ({"nodes": "ab", "size": 2, "devices": "wx"}, "bx", "device x of b"),
        ({"nodes": "ab", "size": (2, 2), "devices": "wx"}, "b", "b"),
    ],
)
def test_a_job_that_cannot_do_without_a_broken_part_stops_and_names_it(symptom, job, place, named):
    fleet = Fleet(on(place, symptom), **job).run()
    assert (fleet.job.exit_code, len(fleet.failures), fleet.skipped) == (5, 3, [])
    assert (
        GiveUpReport.of(fleet.job.reason, fleet.failures[-1], "a").remedy
        == f"Repair or replace {named}, or give the job a spare."
    )


def test_a_spare_that_arrives_in_time_saves_a_job_that_would_stop():
    fleet = Fleet(on("b", ODD), nodes="ab", size=(2, 2), devices="wx").run(25)
    assert fleet.waits[-1].subject == "a spare in place of b"
    fleet.add("c")
    assert (fleet.run().job.exit_code, fleet.rounds[-1]) == (0, "aw ax cw cx")


def test_one_ecc_error_without_a_spare_is_only_restarted():
    fleet = Fleet(outage(ECC, 1), devices="wx").run()
    assert (fleet.job.exit_code, fleet.rounds) == (0, ["aw ax"] * 2)


def test_a_fault_of_a_node_that_only_one_rank_meets_is_not_taken_for_the_data():
    fleet = Fleet(
        lambda seat: ODD if seat.node == "b" and seat.rank % 2 else None, nodes="abc", size=(2, 2)
    ).run()
    assert (fleet.job.exit_code, fleet.skipped, fleet.left_out) == (0, [], {"b": "set_aside"})


def test_a_spare_that_is_broken_too_is_not_taken_for_the_script():
    fleet = Fleet(lambda seat: KERNEL if seat.device in "xy" else None, devices="wxyz").run()
    assert (fleet.job.exit_code, fleet.rounds[-1]) == (0, "aw az")


JOBS = {
    "spare device": {},
    "no spare": {"devices": "wx"},
    "may shrink": {"devices": "wx", "min_workers": 1},
    "cpu": {"devices": ""},
    "spare node": SPARE_NODE,
    "two nodes": {"nodes": "ab", "size": 2},
    "everything": {"nodes": "abcde", "size": (2, 3)},
}
each_job = pytest.mark.parametrize("job", JOBS.values(), ids=JOBS)


@each_job
@pytest.mark.parametrize(
    "symptom", [BUG, KERNEL, HANG, ECC], ids=["bug", "kernel", "hang", "misread"]
)
def test_a_failure_that_follows_its_rank_stops_the_job_and_leaves_no_part_out(job, symptom):
    fleet = Fleet(on_rank(1, symptom), **job).run()
    may_shrink_past_it = symptom is ECC and job.get("min_workers")  # rank 1 is gone then
    if may_shrink_past_it:
        assert (fleet.job.exit_code, fleet.left_out) == (0, {"ax": "evict"})
    else:
        assert (fleet.job.exit_code, fleet.left_out) == (5, {})
        assert len(fleet.failures) <= (3 if symptom is BUG else 5)


@each_job
def test_a_bug_of_all_ranks_moves_nothing(job):
    fleet = Fleet(lambda seat: BUG if seat.step == 5 else None, **job).run()
    assert (fleet.job.exit_code, len(fleet.failures), len(set(fleet.rounds))) == (5, 3, 1)


@each_job
def test_a_bad_sample_is_skipped_once_it_has_followed_its_rank(job):
    fleet = Fleet(on_rank(1, SAMPLE), **job).run()
    assert (fleet.job.exit_code, fleet.skipped, fleet.left_out) == (0, [5], {})
    assert len({failure.place for failure in fleet.failures}) == (
        1 if job.get("devices") == "" else 2
    )
    if len(fleet.job.members) == 1:
        assert fleet.rounds[-1] == fleet.rounds[0], "the rank is back on its own device"


def test_a_device_that_fails_now_and_then_is_set_aside_and_comes_back_if_that_does_not_help():
    def every_fifth_second(place):
        return lambda seat: KERNEL if place(seat) and seat.now_s % 5 == 0 else None

    flaky = Fleet(every_fifth_second(lambda seat: seat.device == "x")).run()
    assert (len(flaky.failures), flaky.left_out) == (2, {"ax": "set_aside"})
    innocent = Fleet(every_fifth_second(lambda seat: seat.rank == 1)).run()
    assert (innocent.job.exit_code, innocent.left_out, innocent.rounds.count("aw ay")) == (0, {}, 1)


def test_a_part_that_was_set_aside_is_the_last_spare():
    def fault(seat):
        return outage(ODD, 3)(seat) or on("ay", ECC, 15)(seat)

    fleet = Fleet(fault).run()
    assert (fleet.job.exit_code, fleet.rounds[-2:], fleet.left_out) == (
        0,
        ["aw ay", "aw ax"],
        {"ay": "evict"},
    )


def test_no_restarts_means_no_eviction_and_no_wait():
    for symptom in (ECC, STALE):
        fleet = Fleet(on("ax", symptom), max_restarts=0).run()
        assert (fleet.job.exit_code, len(fleet.rounds)) == (5, 1)


@each_job
@pytest.mark.parametrize("ranks", [(1,), range(6)], ids=["one rank", "all"])
@pytest.mark.parametrize("symptom", [STALE, LINK], ids=["storage", "network"])
def test_an_outage_is_waited_out_and_counts_as_one_restart(job, ranks, symptom):
    fleet = Fleet(outage(symptom, 1500, ranks), max_restarts=1, **job).run()
    assert (fleet.job.exit_code, fleet.skipped, fleet.left_out) == (0, [], {})
    assert fleet.now_s < 1500 + 100 and len(fleet.failures) < 50
    assert (
        fleet.waits[-1].subject == {"storage": "storage", "network": "the network"}[symptom["kind"]]
    )


def test_an_outage_ends_the_job_after_its_limit_and_a_later_one_has_its_own():
    fleet = Fleet(outage(STALE, 9999), outage_s=100).run()
    assert (
        fleet.job.exit_code == 5
        and "outage_timeout_s" in fleet.job.reason
        and 110 <= fleet.now_s < 120
    )
    twice = Fleet(
        lambda seat: STALE if seat.now_s % 150 < 80 else None, outage_s=100, steps=120
    ).run()
    assert twice.job.exit_code == 0 and twice.now_s > 300


def test_a_node_whose_own_mount_is_stale_is_set_aside():
    fleet = Fleet(on("b", STALE), **SPARE_NODE).run()
    assert (fleet.job.exit_code, fleet.left_out) == (0, {"b": "set_aside"}) and fleet.now_s < 60


def test_a_driver_that_does_not_start_is_replaced_or_waited_for_briefly():
    assert Fleet(on("b", NO_DRIVER, 0), **SPARE_NODE).run().rounds[-1] == "aw ax cw cx"
    assert Fleet(lambda seat: NO_DRIVER if seat.now_s < 60 else None).run().job.exit_code == 0
    stuck = Fleet(on("a", NO_DRIVER, 0)).run()
    assert stuck.job.exit_code == 5 and stuck.now_s < 320


def bad_nic(fleet, node):
    """All ranks see an error while that node is in the job."""
    fleet.fault = lambda seat: (
        LINK if seat.step >= 5 and fleet.job.index_of(node) is not None else None
    )
    fleet.link_error = lambda nodes: "timed out" * (node in nodes)
    return fleet


@pytest.mark.parametrize(("nodes", "size"), [("abc", 2), ("abcd", 3), ("abcdefgh", 7)])
def test_tests_in_pairs_find_the_node_behind_an_error_that_all_ranks_see(nodes, size):
    for bad in nodes[:size]:
        fleet = bad_nic(Fleet(nodes=nodes, size=(size, size)), bad).run()
        assert (fleet.job.exit_code, len(fleet.failures), fleet.left_out) == (
            0,
            1,
            {bad: "set_aside"},
        )


def test_a_test_finds_the_device_behind_a_hang_that_singles_out_no_rank():
    fleet = Fleet(on("ax", HANG | {"rank": -1}))
    fleet.device_error = lambda node, device: "did not return" * (device == "x")
    assert (fleet.run().job.exit_code, fleet.rounds) == (0, ["aw ax", "aw ay"])


def test_tests_that_all_fail_blame_no_node():
    fleet = Fleet(outage(LINK, 200, range(9)), nodes="abcde", size=(4, 4))
    fleet.link_error = lambda nodes: "timed out" * (10 <= fleet.now_s < 210)
    assert (fleet.run().job.exit_code, fleet.left_out, len(set(fleet.rounds))) == (0, {}, 1)


@pytest.mark.parametrize("flaw", ["device", "link"])
def test_a_spare_that_fails_its_test_gets_no_ranks(flaw):
    fleet = Fleet(on("b", ECC), nodes="abcd", size=(2, 2), devices="wx")
    fleet.device_error = lambda node, device: "wrong result" * (flaw == "device" and node == "c")
    fleet.link_error = lambda nodes: "timed out" * (flaw == "link" and "c" in nodes)
    assert (fleet.run().rounds, fleet.left_out) == (
        ["aw ax bw bx", "aw ax dw dx"],
        {"b": "evict", "c": "set_aside"},
    )


@pytest.mark.parametrize(
    ("job", "is_slow", "after", "left_out"),
    [
        ({}, lambda seat: seat.device == "x", "aw ay", {"ax": "set_aside"}),
        (SPARE_NODE, lambda seat: seat.node == "b", "aw ax cw cx", {"b": "set_aside"}),
        (
            SPARE_NODE | {"devices": "wxy"},
            lambda seat: seat.node == "b" and seat.rank == 3,
            "aw ax cw cx",
            {"b": "set_aside"},
        ),
        ({}, lambda seat: seat.rank == 1, "aw ay", {}),
        ({"devices": "wx", "min_workers": 1}, lambda seat: seat.device == "x", "aw ax", {}),
        ({}, lambda seat: seat.device == "x" and seat.now_s % 40 < 20, "aw ax", {}),
        ({"steps": 36}, lambda seat: seat.device == "x", "aw ax", {}),
    ],
    ids=[
        "device",
        "node",
        "node behind one rank",
        "unequal work",
        "no spare",
        "for moments",
        "nearly done",
    ],
)
def test_a_slow_part_is_replaced_only_if_that_pays(job, is_slow, after, left_out):
    fleet = Fleet(**{"steps": 300} | job)
    fleet.share = lambda seat: 0.8 if is_slow(seat) else 0.2
    assert (fleet.run().job.exit_code, fleet.failures, fleet.rounds[-1], fleet.left_out) == (
        0,
        [],
        after,
        left_out,
    )
    assert len(fleet.rounds) <= 3


@pytest.mark.parametrize(
    ("symptom", "visible"),
    [(ODD, "w,y,x"), (KERNEL, "w,y"), (ECC, "w,y")],
    ids=["unknown", "device", "broken"],
)
def test_a_script_keeps_its_number_of_devices_unless_the_error_names_one(symptom, visible):
    moves = Fleet(on("ax", symptom)).run().job.moves
    assert Devices("VISIBLE", tuple("wxy")).moved(moves, "a").environment() == {"VISIBLE": visible}


def test_a_repaired_node_is_no_longer_left_out_under_a_new_leader():
    fleet = Fleet(on("a", ECC), steps=1000, **SPARE_NODE).run(30)
    assert fleet.left_out == {"a": "evict"}
    fleet.states["a2"] = replace(
        fleet.states.pop("a"), id="a2", round=-1, status="waiting", failure=None
    )
    fleet.fault = lambda seat: None
    fleet.lead_from("b")
    assert fleet.run(30).left_out == {}


@pytest.mark.parametrize("seed", range(20))
def test_lasting_faults_and_outages_together_cost_no_data_and_no_healthy_part(seed):
    dice = random.Random(seed)
    parts = [node + dice.choice(["", "w", "x"]) for node in dice.sample("abc", 2)]
    # The same error on most nodes at once is taken for the script's.
    symptoms = dice.sample([ODD, ECC, KERNEL, HANG], 2)
    lasting = [
        on(part, symptom, dice.randrange(1, 40))
        for part, symptom in zip(parts, symptoms, strict=True)
    ]
    began_s, seconds, kills = (
        dice.randrange(60),
        dice.randrange(200),
        {(dice.randrange(6), dice.randrange(80)) for _ in range(6)},
    )

    def fault(seat):
        if began_s <= seat.now_s < began_s + seconds:
            return STALE
        return (
            KILL
            if (seat.rank, seat.now_s) in kills
            else next(filter(None, (one(seat) for one in lasting)), None)
        )

    fleet = Fleet(fault, nodes="abcdef", size=(3, 3), steps=60).run()
    assert (fleet.job.exit_code, fleet.skipped) == (0, [])
    evicted = [part for part, kind in fleet.left_out.items() if kind == "evict"]
    # A node goes with its broken device, and a device with its broken node. A healthy device beside
    # a broken one must stay.
    assert all(
        any(part.startswith(broken) or broken.startswith(part) for broken in parts)
        for part in evicted
    )


def test_I20_a_full_run_folder_is_held_against_no_node():
    fleet = Fleet(outage(STALE | {"is_run_full": True}, 60, ranks=(0,)), **SPARE_NODE).run()
    assert (fleet.job.exit_code, set(fleet.rounds)) == (0, {"aw ax bw bx"})


@pytest.mark.parametrize(("reporters", "left_out"), [("ab", {"b": "set_aside"}), ("a", {})])
def test_I20_an_error_that_a_rank_only_repeats_is_not_held_against_it(reporters, left_out):
    repeated = ODD | {"error": "exit code 1: rank 1: words that nobody knows", "is_relayed": True}

    def fault(seat):
        if seat.node in reporters and seat.step == 5 and len(fleet.failures) < 2:
            return ODD if seat.node == "b" else repeated
        return None

    fleet = Fleet(fault, **SPARE_NODE)
    assert (fleet.run().job.exit_code, fleet.left_out) == (0, left_out)


def test_I20_a_lack_of_host_memory_is_held_against_no_device():
    fleet = Fleet(on_rank(1, KILL | {"kind": "host_memory"})).run()
    assert (fleet.job.exit_code, set(fleet.rounds)) == (5, {"aw ax"})


def test_I20_a_lack_of_host_memory_that_stays_after_an_exchange_is_the_nodes():
    fleet = Fleet(
        on("b", KILL | {"kind": "host_memory"}), nodes="abc", size=(2, 3), workers=1
    ).run()
    assert (fleet.job.exit_code, fleet.left_out) == (0, {"b": "evict"})
