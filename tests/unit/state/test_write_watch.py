"""Writes to dicts and objects, seen by their version tags."""

import sys
import types
import weakref
from collections import OrderedDict, defaultdict

import pytest

from unbroken.state import write_watch
from unbroken.state.write_watch import WriteWatch

has_tags = pytest.mark.skipif(sys.version_info >= (3, 13), reason="dicts have no usable tags")


class Thing:
    def __init__(self):
        self.value = 0


def test_each_kind_of_write_is_seen():
    def count(thing):
        thing.value += 1

    holders = [{"a": 1}, defaultdict(list), Thing(), types.ModuleType("m"), OrderedDict(a=1, b=2)]
    entries, lists, thing, module, ordered = holders
    watch = WriteWatch(holders)
    writes = [
        (0, lambda: entries.update(a=2)),
        (0, entries.clear),
        (1, lambda: lists["new"]),
        *[(2, lambda: count(thing))] * 200,
        (2, lambda: setattr(thing, "__dict__", {"value": 0})),
        (2, lambda: count(thing)),
        (2, lambda: setattr(thing, "__dict__", OrderedDict(value=0))),
        (2, lambda: count(thing)),
        (3, lambda: exec("name = 1", vars(module))),
        (4, lambda: ordered.move_to_end("a")),
    ]
    for position, write in writes:
        write()
        assert position in watch.written()


@has_tags
def test_only_what_was_written_since_the_last_call_is_reported():
    things = [Thing() for _ in range(1000)]
    watch = WriteWatch([*things, []])
    things[7].value = 1
    things[8].__dict__ = {}
    assert [watch.written(), watch.written()] == [[7, 8, 1000], [1000]]


def test_a_proxy_whose_attributes_are_elsewhere_always_counts_as_written():
    class Proxy:
        __dict__ = property(lambda self: {"value": 0})

    assert WriteWatch([Proxy()]).written() == [0]


def test_a_forgotten_holder_is_freed():
    thing = Thing()
    thing.child = Thing()
    watch, child = WriteWatch([thing]), weakref.ref(thing.child)
    del thing
    watch.forget(0)
    assert (child(), watch.written()) == (None, [])


def test_everything_counts_as_written_if_the_self_test_misses_a_write(monkeypatch):
    monkeypatch.setattr(write_watch, "_TAG_OFFSET", write_watch._TAG_OFFSET - 8)
    assert not write_watch._are_tags_sound.__wrapped__()
    monkeypatch.setattr(write_watch, "_are_tags_sound", lambda: False)
    assert WriteWatch([{}, Thing()]).written() == [0, 1]
