"""The syntax of NCCL_SOCKET_IFNAME and GLOO_SOCKET_IFNAME, on a made-up host."""

import socket
from types import SimpleNamespace

import psutil
import pytest

from unbroken.core.host.interfaces import (
    DEFAULT_GLOO_VARIABLE,
    GLOO_VARIABLE,
    NCCL_VARIABLE,
    named_interface,
)

HOST = {
    "lo": ["127.0.0.1"],
    "docker0": ["192.0.2.1"],
    "eth10": ["192.0.2.10"],
    "eth1": ["192.0.2.11"],
    "ib0": ["192.0.2.20"],  # down
    "ib1": ["fe80::1%ib1"],
    "ib2": ["192.0.2.22", "2001:db8::22"],
}


@pytest.fixture(autouse=True)
def host(monkeypatch):
    def entry(address):
        return SimpleNamespace(
            address=address, family=socket.AF_INET6 if ":" in address else socket.AF_INET
        )

    monkeypatch.setattr(
        psutil, "net_if_addrs", lambda: {name: list(map(entry, own)) for name, own in HOST.items()}
    )
    monkeypatch.setattr(
        psutil, "net_if_stats", lambda: {name: SimpleNamespace(isup=name != "ib0") for name in HOST}
    )


@pytest.mark.parametrize(
    ("nccl", "gloo", "expected"),
    [
        ("", "", None),
        ("ib", "eth1", "ib2"),
        ("eth1", "", "eth10"),
        ("=eth1,ib2", "", "eth1"),
        ("^docker,lo", "", "eth10"),
        ("^=docker0,eth10,eth", "", "eth1"),
        ("bond", "ib2,eth1", "ib2"),
        ("lo", "eth", None),
    ],
)
def test_the_variables_select_an_interface(nccl, gloo, expected, monkeypatch):
    monkeypatch.setenv(NCCL_VARIABLE, nccl)
    monkeypatch.setenv(GLOO_VARIABLE, gloo)
    found = named_interface()
    assert (found and found[:2]) == (expected and (expected, HOST[expected][0]))


def test_nccls_address_family_is_honoured(monkeypatch):
    monkeypatch.setenv(NCCL_VARIABLE, "^lo")
    monkeypatch.setenv("NCCL_SOCKET_FAMILY", "AF_INET6")
    assert named_interface().address == "2001:db8::22"


def test_the_launchers_default_for_gloo_is_not_the_users_choice(monkeypatch):
    monkeypatch.delenv(NCCL_VARIABLE, raising=False)
    for name in (GLOO_VARIABLE, DEFAULT_GLOO_VARIABLE):
        monkeypatch.setenv(name, "eth1")
    assert named_interface() is None
