"""The stored attributes of a dataset, and their fingerprints, stay readable."""

import json
from collections import OrderedDict
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas
import pytest

from unbroken.data.dataset_state import DatasetState
from unbroken.integrations.lightning.adopted_epoch import AdoptedEpoch

GOLDEN = json.loads(Path(__file__).with_name("dataset_state.json").read_text())


class Dealer:
    def __init__(self):
        self.plan, self.dealt, self.rest = np.arange(4), 0, [0]


def test_stored_attributes_are_restored():
    dealer = Dealer()
    plan = dealer.plan
    DatasetState({"Dealer 0": dealer}).write(bytes.fromhex(GOLDEN["values"]))
    assert (plan.tolist(), dealer.dealt, dealer.rest) == ([3, 2, 1, 0], 2, [1, 0])


def test_stored_fingerprints_are_compared():
    dealer = Dealer()
    dealer.plan = np.array([3, 2, 1, 0])
    state = DatasetState({"Dealer 0": dealer})
    state.compare(bytes.fromhex(GOLDEN["fingerprints"]))
    assert state.losses.attributes == {("Dealer 0", "dealt")}


class Reader:
    def __init__(self):
        self.cache, self.noise, self.copied, self.stage, self.order = {}, 1.0, set(), 0, None


@pytest.mark.filterwarnings("error")
def test_stored_caches_files_and_guards_are_read(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("shard-0").touch()
    reader, saved = Reader(), bytes.fromhex(GOLDEN["beside_a_cache"])
    state = DatasetState({"Reader 0": reader})
    state.write(saved, is_early=True)
    assert (reader.cache, reader.noise, reader.copied, reader.stage) == ({}, 0.5, {0}, 0)

    reader.order = np.arange(1 << 18)
    state.write(saved)
    state.compare(saved)
    assert reader.stage == 2

    reader.cache[1] = ["a", 2]
    state.begin_fetch()
    state.end_fetch()
    reader.cache[0] = np.ones(1 << 18)
    state.begin_fetch()
    assert not state.losses.mismatch
    state.end_fetch()
    assert state.losses.refilled == {("Reader 0", "cache")}


class Opener:
    def __init__(self):
        self.options, self.client = OrderedDict(backend="disk", scale=4), None

    def open(self, state):
        state.begin_fetch()
        self.options.pop("backend")
        self.client = object()
        state.end_fetch()


@pytest.mark.parametrize(("scale", "lost"), [(4, set()), (5, {("Opener 0", "options")})])
def test_a_stored_setting_is_compared_after_the_client_has_opened(scale, lost):
    opener = Opener()
    opener.options["scale"] = scale
    state = DatasetState({"Opener 0": opener})
    state.write(bytes.fromhex(GOLDEN["reopened"]))
    opener.open(state)
    assert state.losses.attributes == lost


def test_samples_that_fetches_have_filled_are_named():
    state = DatasetState({"Labelled 0": Labelled()})
    state.write(bytes.fromhex(GOLDEN["filled"]))
    assert state.losses.attributes == {("Labelled 0", "records")}


def test_an_adopted_epoch_gives_the_loader_its_stored_state():
    loaded = []
    loader = SimpleNamespace(_load_state_dicts=loaded.extend)
    adopted = AdoptedEpoch(SimpleNamespace(fit_loop=SimpleNamespace(_combined_loader=loader)))
    adopted.restore({"adopted": [40, bytes.fromhex(GOLDEN["adopted"])]})
    adopted.load_loader_states()
    assert (adopted.uncounted, loaded) == (40, [{"_num_yielded": 40}])


class Labelled:
    def __init__(self):
        self.frame = pandas.DataFrame({"label": [0, 0, 0], "name": ["a", "b", "c"]})
        self.files = [Path("a"), Path("b"), Path("c")]
        self.records = [{"file": file, "label": 0} for file in self.files]


def test_a_stored_table_and_the_picks_and_edits_of_samples_are_restored():
    labelled = Labelled()
    frame, files = labelled.frame, labelled.files
    DatasetState({"Labelled 0": labelled}).write(bytes.fromhex(GOLDEN["table_and_samples"]))
    assert frame.to_dict("list") == {"label": [0, 7, 0], "name": ["a", "b", "c"]}
    assert files == [Path("c"), Path("b"), Path("a")]
    assert [record["label"] for record in labelled.records] == [0, 0, 5]
