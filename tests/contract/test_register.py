"""Compare-and-swap in a folder, a real S3 server and a real etcd."""

import secrets
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.rigs.etcd_server import etcd  # noqa: F401
from tests.rigs.ports import reserve_port
from unbroken.cluster.leader.endpoint import lease_at
from unbroken.core.errors import Transient
from unbroken.core.host.hosts import Timeouts

PATIENT = Timeouts(300)


@pytest.fixture(
    params=[
        "folder",
        pytest.param("s3", marks=pytest.mark.long),
        pytest.param("etcd", marks=pytest.mark.long),
    ]
)
def location(request, tmp_path, monkeypatch):
    if request.param == "s3":
        server = request.getfixturevalue("s3")
        for name, value in server.environment().items():
            monkeypatch.setenv(name, value)
        return server.place()
    return (
        str(tmp_path)
        if request.param == "folder"
        else f"etcd://{request.getfixturevalue('etcd')}/{secrets.token_hex(4)}"
    )


def test_I16_one_contender_wins_and_a_stale_one_never(location):
    registers = [lease_at(location, "job", PATIENT) for _ in range(4)]
    versions = []
    with ThreadPoolExecutor(4) as pool:
        for _ in range(8):
            versions.append(registers[0].read().version)
            won = list(
                pool.map(
                    lambda number: registers[number].swap(versions[-1], bytes([number])), range(4)
                )
            )
            assert sum(won) == 1 and registers[1].read().value == bytes([won.index(True)])
    newest = registers[0].read()
    assert not any(registers[0].swap(version, b"stale") for version in versions)
    assert (
        registers[0].read() == newest
        and lease_at(location, "other job", PATIENT).read().version == 0
    )
    registers[0].clear()
    assert registers[1].read() == (0, b"")


@pytest.mark.long
def test_the_next_member_of_etcd_is_used_after_an_error(etcd):  # noqa: F811
    register = lease_at(f"etcd://127.0.0.1:{reserve_port()}+{etcd}/members", "job", PATIENT)
    with pytest.raises(Transient, match="etcd at"):
        register.read()
    assert register.swap(0, b"x")


@pytest.mark.parametrize(
    "url",
    ["etcd://", "etcd://127.0.0.1:port/x", "etcd://user:hunter2@127.0.0.1/x", "ftp://127.0.0.1/x"],
)
def test_a_bad_location_names_the_flag_and_no_password(url):
    with pytest.raises(ValueError, match="--rdzv-conf lease") as caught:
        lease_at(url, "job", PATIENT)
    assert "hunter2" not in str(caught.value)
