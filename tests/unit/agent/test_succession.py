"""A new coordinator continues the journal of a lost one, which may only have been frozen."""

import pytest

from unbroken.checkpoint.committer import LiveJournal
from unbroken.core.errors import Permanent
from unbroken.core.journal.records import EventRecord, Generation, RootRecord
from unbroken.store import paths
from unbroken.store.logs.journal import read_journal
from unbroken.store.tiers.disk import DiskTier

ROOT = RootRecord(step=0, state_root="a" * 64, rank_roots=("b" * 64,))


@pytest.fixture
def first(tmp_path):
    tier = DiskTier(str(tmp_path))
    tier.create(paths.RUN, [b"{}"])
    generation = Generation(number=0, parent=None, base_step=0, nonce="n", world_size=1)
    journal = LiveJournal(tier, paths.MAIN, generation)
    journal.may_have_successor = True
    journal.add([EventRecord(name="first", step=0)])
    journal.sync()
    return journal


def take_over(first):
    return LiveJournal.taken_over(first._tier, paths.MAIN, first.generation)


def test_the_successor_continues_the_chain_and_the_first_writer_cannot_break_it(first):
    successor = take_over(first)
    head, num_lines = successor.mark(ROOT)
    successor.sync()
    first.add([EventRecord(name="late", step=0)])
    with pytest.raises(Permanent):
        first.sync()
    lines = list(read_journal(first._tier, paths.MAIN, 0, first.generation.nonce))
    assert (lines[-1].chain, len(lines), lines[-1].record) == (head, num_lines, ROOT)


def test_a_journal_that_ends_in_half_a_line_is_not_continued(first):
    first._tier.append(paths.journal(paths.MAIN, 0), b'{"chain":')
    with pytest.raises(Permanent):
        take_over(first)
