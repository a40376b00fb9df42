"""Two hosts share a run folder through a file system that caches attributes and missing names, as
NFS does.
"""

import pytest

from tests.rigs import nfs_like, powerloss
from tests.rigs.store_run import WRITER, StillClock, load, start, steps, whole_value
from tests.rigs.writing_nodes import Cluster, bytes_of, contents, golden_state, spread
from unbroken.core.errors import Fenced
from unbroken.core.ports import SystemNonces
from unbroken.store.logs.lease import WriterLease, read_lease
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(bool(powerloss.missing()), reason=powerloss.missing()),
]


@pytest.fixture(scope="module")
def mounts(tmp_path_factory):
    root, export = tmp_path_factory.mktemp("hosts"), tmp_path_factory.mktemp("export")
    with nfs_like.mounted(export, root / "a") as a, nfs_like.mounted(export, root / "b") as b:
        yield a, b


@pytest.fixture
def hosts(mounts, tmp_path):
    return [DiskTier(str(mount / tmp_path.name / "run")) for mount in mounts]


def test_the_file_system_hides_new_names_and_sizes(mounts):
    here, there = (mount / "file" for mount in mounts)
    assert not there.exists()
    here.write_text("1")
    assert not there.exists()
    assert there in list(there.parent.iterdir()) and there.stat().st_size == 1
    here.write_text("123")
    assert there.stat().st_size == 1
    assert there.read_text() == "123"


def test_a_reader_sees_a_run_and_each_commit_at_once(hosts):
    a, b = hosts
    assert not Repository.exists(b)
    trainer = start(a, nonces=SystemNonces())
    reader = Repository.open(b)
    for step in (1, 2, 3):
        trainer.save(step)
        trainer.collect(1)
        reader.refresh()
        assert [whole_value(load(reader, commit)) for commit in reader.visible()] == [step]
    assert reader.verify().ok


def test_I1_nodes_commit_together_without_replaying_the_log(hosts, monkeypatch):
    a, b = hosts
    first = Cluster.start(a, 3)
    cluster = Cluster(first.repository, first.journal, SystemNonces(), lambda: b)
    cluster.save(1, spread(golden_state(1), 1, (3,), 3))
    with monkeypatch.context() as patch:
        patch.setattr(
            Repository, "open", lambda *_: pytest.fail("a follower read the whole log again")
        )
        for step in (2, 3):
            commit = cluster.save(step, spread(golden_state(step), step, (3,), 3))
            cluster.collect(1)
    assert contents(b, commit) == bytes_of(golden_state(3))
    assert Repository.open(b).verify().ok


def test_I6_a_writer_is_fenced_by_an_entry_that_it_had_found_missing(hosts):
    a, b = hosts
    old = start(a, nonces=SystemNonces())
    old.save(1)
    waiting = old.write(2)
    old.repository.refresh()
    start(b, nonces=SystemNonces()).save(5)
    with pytest.raises(Fenced, match="generation 1"):
        old.collect(1)
    with pytest.raises(Fenced, match="generation 1 was opened meanwhile"):
        old.repository.commit(
            manifests=[waiting],
            milestone=False,
            journal_head="",
            journal_lines=0,
            writer=WRITER,
            clock=StillClock(),
        )
    assert steps(a) == steps(b) == [1, 5]


def test_another_host_sees_each_renewal_of_the_lease(hosts):
    a, b = hosts
    lease = WriterLease.acquire(a.root, WRITER)
    before = read_lease(b.root)
    lease.status = {"step": 123456}
    lease._renew()
    assert (before.status, read_lease(b.root).status) == ({}, {"step": 123456})
    lease.release()
    assert read_lease(b.root) is None
