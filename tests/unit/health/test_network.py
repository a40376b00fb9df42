"""Probes on loopback, and the judgement and ranking of links."""

import contextlib
import socket

import pytest

from unbroken.core.host.os import wait_any
from unbroken.health.network.links import WINDOW, Link, judge, rank
from unbroken.health.network.probe import Probe, ProbeListener, measure
from unbroken.health.network.prober import Contact, Prober, neighbours
from unbroken.health.network.routes import Routes

PROBES = {
    ".": Probe(1e-4, 0, 100, 110),
    "l": Probe(1e-4, 0.05, 100, 110),
    "B": Probe(1e-4, 0.5, 100, 110),  # a burst of loss
    "f": Probe(1e-4, None, 100, 110),  # a firewall
    "s": Probe(1e-4, 0, 10, 11),
    "h": Probe(1e-4, 0, 35, 40),  # between the two limits
    "c": Probe(1e-4, 0, 2, 500),  # waited for a CPU
    "x": None,
}


def test_a_probe_needs_the_secret():
    with contextlib.closing(ProbeListener(loopback=True)) as listener:
        with pytest.raises(ConnectionError):
            measure("127.0.0.1", listener.port, b"another job")
        probe = measure("127.0.0.1", listener.port, listener.secret)
    assert probe.loss == 0 and 0 < probe.bytes_per_s < probe.ceiling_bytes_per_s


@pytest.mark.parametrize(
    ("probes", "states"),
    [
        (".lll....", "ooollllo"),
        (".B..ffff", "oooooooo"),
        ("sss.cccc", "oooooooo"),
        ("hhhhsssshhhh....", "ooooooosssssssso"),
        (".x.xx.", "oooouo"),
    ],
)
def test_links_change_state_only_on_repeated_evidence(probes, states):
    link, seen = Link(1, "address", "eth0"), ""
    for end in range(len(probes)):
        link = judge(link, [PROBES[letter] for letter in probes[: end + 1][-WINDOW:]], 100)
        seen += link.state[0]
    assert seen == states


def test_ranking_has_hysteresis():
    def links(rate, state="ok"):
        return {
            "a": Link(1, "", "", state, bytes_per_s=100),
            "b": Link(2, "", "", bytes_per_s=rate),
        }

    assert rank("ab", links(190)) == ["a", "b"]
    assert (
        rank("ba", links(60))
        == rank("ab", links(210))
        == rank("ca", links(1, "lossy"))
        == ["b", "a"]
    )


def test_routes_keep_the_callers_choice_unless_it_is_degraded(tmp_path):
    assert Routes(degraded=frozenset({8})).prefer([8, 24, 16]) == [24, 16, 8]
    assert Routes.load(str(tmp_path), "main", 0).address(8, "default") == "default"


def test_the_link_that_carries_the_copies_gets_every_other_probe(monkeypatch):
    ports = []
    monkeypatch.setattr(
        "unbroken.health.network.prober.measure",
        lambda address, port, secret: ports.append(port) or PROBES["."],
    )
    with contextlib.closing(Prober("127.0.0.1", 0)) as prober:
        prober.set_peers({peer: Contact(peer, ("127.0.0.1",), peer, b"") for peer in (1, 4, 7)})
        for _ in range(15):
            prober.probe_next({}, source=4)
    assert ports[3::2] == [4] * 6 and set(ports[3:]) == {1, 4, 7}


def test_the_number_of_peers_is_bounded():
    assert [neighbours(0, nodes) for nodes in (1, 2, 16384)] == [[], [1], [1, 16383]]


def test_a_probe_is_answered_only_after_the_previous_one_has_ended(monkeypatch):
    with contextlib.closing(ProbeListener(loopback=True)) as listener, socket.socket() as second:

        def connect_meanwhile(*_):
            second.connect(("127.0.0.1", listener.port))
            assert not wait_any([second.fileno()], 0.2)
            return 0

        monkeypatch.setattr("unbroken.health.network.probe._count", connect_meanwhile)
        measure("127.0.0.1", listener.port, listener.secret)
        assert second.recv(1)
