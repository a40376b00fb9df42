"""A dataset that changes its attributes is resumed with them, or they are named."""

import dataclasses
import io
import time
import warnings
from collections import OrderedDict
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset

from tests.rigs.sources import one_ahead, stored_and_rebuilt
from unbroken.data import attribute_history, dataset_state, framework
from unbroken.data.framework import FrameworkLoader
from unbroken.state.discovery import deep_watch
from unbroken.state.discovery.deep_watch import DeepWatch
from unbroken.state.rng import RngState
from unbroken.training.own_loops.batch_digest import content_digest

SIZE, BATCHES, EPOCHS = 8, 4, 3


class Rows(Dataset):
    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        return index

    def before_epoch(self, epoch):
        pass

    def after_step(self):
        pass

    def after_epoch(self):
        pass

    def collate(self, rows):
        return torch.tensor(rows)


class Dealer(Rows):
    """Ignores the index, as FlagEmbedding's does."""

    def __init__(self):
        self.shuffler, self.plan, self.dealt = np.random.default_rng(0), np.arange(SIZE), 0

    def __getitem__(self, index):
        self.dealt += 1
        return int(self.plan[self.dealt - 1])

    def after_epoch(self):
        self.shuffler.shuffle(self.plan)
        self.dealt = 0


class Counts(Rows):
    used = 0

    def __getitem__(self, index):
        self.used += 1
        return index + 100 * self.used


class Simulates(Rows):
    sim_time = sentiment = 0.0

    def __getitem__(self, index):
        self.sim_time, self.sentiment = self.sim_time + 100, self.sentiment + 1000
        return index + int(self.sim_time + self.sentiment)


class Rotates(Rows):
    def __init__(self):
        self.queue = list(range(11))

    def __getitem__(self, index):
        self.queue.append(self.queue.pop(0))
        return self.queue[0]


class Curriculum(Rows):
    """The script changes it between a fetch and the snapshot."""

    level = 0

    def __getitem__(self, index):
        return index + 100 * self.level

    def after_step(self):
        self.level += 1


class SharesItsFirstOrder(Rows):
    def __init__(self):
        self.order = self.first = list(range(SIZE))

    def __getitem__(self, index):
        return 100 * self.first[index] + self.order[index]

    def after_epoch(self):
        self.order = [*self.order[1:], self.order[0]]


class ShrinksItsSubset(Rows):
    def __init__(self):
        self.subset = Subset(range(100), list(range(SIZE)))

    def __getitem__(self, index):
        return self.subset[index]

    def after_epoch(self):
        self.subset.indices = [index + SIZE for index in self.subset.indices]


class CollatorCounts(Rows):
    class Collator:
        batches = 0

        def __call__(self, rows):
            self.batches += 1
            return torch.tensor(rows) + 100 * self.batches

    def __init__(self):
        self.collate = self.Collator()


class Pipeline(IterableDataset, Rows):
    """A stage counts the epochs, as WebDataset's `detshuffle` does."""

    class Stage:
        passes = 0

        def run(self):
            self.passes += 1
            yield from np.random.default_rng(self.passes).permutation(SIZE).tolist()

    def __init__(self):
        self.stages = [self.Stage()]

    def __iter__(self):
        return self.stages[0].run()


class OpensShards(Rows):
    """Has no state, but a number that must not be restored without its shard."""

    def __init__(self):
        self.number, self.shard, self.last_read, self.hits, self.epoch = -1, None, 0.0, 0, 0

    def __getitem__(self, index):
        if index // 4 != self.number:
            self.number = index // 4
            self.shard = np.full(dataset_state.MAX_BYTES, self.number)
        self.last_read = time.time()
        self.hits += 1
        return 100 * int(self.shard[0]) + index


class BeginsWithAShard(Rows):
    """Its shards are objects that nothing looks into."""

    def __init__(self):
        self.number, self.shard = 0, range(4)

    def __getitem__(self, index):
        if index // 4 != self.number:
            self.number = index // 4
            self.shard = range(400 * self.number, 400 * self.number + 4)
        return self.shard[index % 4]


class Remembers(Rows):
    def __init__(self):
        self.seen, self.num_seen, self.slots = {}, 0, [None] * SIZE

    def __getitem__(self, index):
        self.seen[index] = self.slots[index] = object()
        self.num_seen = len(self.seen)
        return index


class ReadsItsFile(Rows):
    def __init__(self):
        self.file, self.position = io.BytesIO(bytes(range(99))), 0

    def __getitem__(self, index):
        self.position += 1
        return self.file.read(1)[0]


def train(kind, fetch, saved=None, **options):
    """Return each step's batch, a checkpoint after each step, and what the loader has named."""
    torch.manual_seed(0)
    data, streams = kind(), RngState(0, torch.device("cpu"))
    shuffle = not isinstance(data, IterableDataset)
    loader = DataLoader(data, 2, shuffle, collate_fn=data.collate, **options)
    placed = FrameworkLoader(loader, 0, digest_of=content_digest)
    seen, checkpoints = [], []
    first, done = saved["position"] if saved else (0, 0)
    if saved:
        streams.write(saved["rng"])
        placed.restore(saved["loader"])
    for epoch in range(first, EPOCHS):
        data.before_epoch(epoch)
        if done:
            placed.enter(epoch, streams, saved["loader"], done)
        else:
            saved = None
            placed.begin(epoch, streams)
        for batch in fetch(placed.iterate()):
            if saved:
                placed.catch_up(streams, saved["rng"], saved["loader"])
            saved, done = None, done + 1
            seen.append(batch.tolist())
            data.after_step()
            if done == BATCHES:
                break
            checkpoints.append(stored_and_rebuilt(checkpoint(placed, streams, epoch, done)))
        data.after_epoch()
        done = 0
        checkpoints.append(stored_and_rebuilt(checkpoint(placed, streams, epoch + 1, 0)))
    return seen, checkpoints, "; ".join(finding.reason for finding in placed.mismatch())


def checkpoint(placed, streams, *position):
    return {"position": position, "rng": streams.read(), "loader": placed.state()}


def resumes(kind, fetch, steps=range(2, 2 * BATCHES + 2), **options):
    """Resume at each step, from a checkpoint of the resume before it.

    Yields whether the batches are right, and what was named.
    """
    plain, checkpoints, _ = train(kind, fetch, **options)
    for step in steps:
        seen, later, named = train(kind, fetch, checkpoints[step - 1 - len(plain)], **options)
        yield seen == plain[step:], named
        if seen == plain[step:]:
            checkpoints = later


STATEFUL = [
    *(Dealer, Counts, Simulates, Rotates, Curriculum),
    *(SharesItsFirstOrder, ShrinksItsSubset, CollatorCounts, Pipeline),
]
FETCHES = pytest.mark.parametrize("fetch", [iter, one_ahead])


@FETCHES
@pytest.mark.parametrize("kind", [*STATEFUL, OpensShards, BeginsWithAShard, Remembers])
def test_a_resume_has_the_same_batches_and_no_warning(kind, fetch):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert set(resumes(kind, fetch)) == {(True, "")}


def test_a_clock_is_not_saved():
    class Timed(Rows):
        def __getitem__(self, index):
            self.last, self.load_time = time.time(), time.perf_counter()
            return index

    _, checkpoints, _ = train(Timed, iter)
    assert "dataset" not in checkpoints[-1]["loader"]["order"]


@pytest.mark.long
@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize("kind", [Counts, Rotates, BeginsWithAShard, Remembers, ShrinksItsSubset])
def test_so_has_one_with_a_worker(kind, is_persistent):
    options = {"num_workers": 1, "persistent_workers": is_persistent}
    assert set(resumes(kind, iter, [2, BATCHES + 1], **options)) == {(True, "")}


@FETCHES
@pytest.mark.parametrize(
    ("kind", "name"),
    [
        (Dealer, "Dealer.plan"),
        (Counts, "Counts.used"),
        (Rotates, "Rotates.queue"),
        (Curriculum, "Curriculum.level"),
        (SharesItsFirstOrder, "SharesItsFirstOrder.order"),
        (ShrinksItsSubset, "Subset.indices"),
        (CollatorCounts, "Collator.batches"),
        (ReadsItsFile, "ReadsItsFile.position"),
    ],
)
def test_what_cannot_be_saved_is_named(kind, name, fetch, monkeypatch):
    if kind is not ReadsItsFile:
        monkeypatch.setattr(dataset_state, "MAX_BYTES", 0)
        monkeypatch.setattr(dataset_state, "MAX_SCRIPT_BYTES", 0)
    for is_right, named in resumes(kind, fetch, range(BATCHES + 1, 2 * BATCHES + 2)):
        assert not is_right
        assert name in named


@pytest.mark.long
def test_what_a_worker_cannot_save_is_named():
    options = {"num_workers": 1, "persistent_workers": True}
    ((is_right, named),) = resumes(ReadsItsFile, iter, [BATCHES + 2], **options)
    assert not is_right
    assert "ReadsItsFile.position" in named


@pytest.mark.filterwarnings("ignore:.*set_vital")
@pytest.mark.parametrize("num_workers", [0, pytest.param(1, marks=pytest.mark.long)])
def test_torchdata_counts_the_batches_that_a_resume_has_skipped(num_workers):
    from torchdata.stateful_dataloader import StatefulDataLoader

    def new_loader():
        batches = [[number] for number in range(SIZE)]
        return StatefulDataLoader(range(SIZE), batch_sampler=batches, num_workers=num_workers)

    loader, later = new_loader(), new_loader()
    placed = FrameworkLoader(loader, 0, digest_of=content_digest)
    placed.begin(0, RngState(0, torch.device("cpu")), skip=3)
    assert next(placed.iterate()).item() == 3
    later.load_state_dict(loader.state_dict())
    assert next(iter(later)).item() == 4


class Cached(Rows):
    """Has a cache that is too large to save."""

    def __init__(self):
        self.cache = {}

    def row(self, index):
        if index not in self.cache:
            self.cache[index] = np.full(dataset_state.MAX_BYTES // 8, index)
        return int(self.cache[index][0])


class FadesItsNoise(Cached):
    noise = 1024.0

    def __getitem__(self, index):
        return self.row(index) + self.noise

    def after_epoch(self):
        self.noise /= 2


class StreamFadesItsNoise(IterableDataset, FadesItsNoise):
    def __iter__(self):
        self.source = io.BytesIO(bytes(range(SIZE)))
        return (self.row(index) + self.noise for index in self.source.read())


class CountsBesideACache(Cached):
    used = 0

    def __getitem__(self, index):
        self.used += 1
        return self.row(index) + 100 * self.used


class ShufflesBesideACache(Cached):
    def __init__(self):
        super().__init__()
        self.plan = list(range(SIZE))

    def __getitem__(self, index):
        return self.row(self.plan[index])

    def after_epoch(self):
        self.plan.append(self.plan.pop(0))


class AvoidsARowBesideACache(Cached):
    def __init__(self):
        super().__init__()
        self.bad = set()

    def __getitem__(self, index):
        if index in self.bad:
            return -1
        if index == 3:
            self.bad.add(index)
        return self.row(index)


class KnowsItsNewestEntry(Cached):
    current = None

    def __getitem__(self, index):
        if index // 4 != self.current:
            self.current = index // 4
            self.row(self.current)
        return int(self.cache[self.current][0])


class LevelsBesideShards(OpensShards):
    level = 0.0

    def __getitem__(self, index):
        return super().__getitem__(index) + self.level

    def after_step(self):
        self.level += 0.5


class EditsOneWeight(Rows):
    def __init__(self):
        self.weights, self.labels = np.ones(5000), [[0, "a"] for _ in range(3000)]

    def __getitem__(self, index):
        return index + self.weights[7] + self.labels[7][0]

    def after_epoch(self):
        self.weights[7] += 100
        self.labels[7][0] += 1000


class Vocabulary(Rows):
    def __init__(self):
        self.ids = {}

    def __getitem__(self, index):
        return self.ids.setdefault(f"word {index}", len(self.ids))


class ResamplesForEachEpoch(Rows):
    """`before_epoch` does nothing if the number says that the large order is there already."""

    stage = -1

    def before_epoch(self, epoch):
        if epoch // 2 != self.stage:
            self.stage = epoch // 2
            self.order = np.arange(dataset_state.MAX_BYTES) + 100 * self.stage

    def __getitem__(self, index):
        return int(self.order[index])


@FETCHES
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    "kind",
    [
        *(FadesItsNoise, StreamFadesItsNoise, CountsBesideACache, ShufflesBesideACache),
        *(AvoidsARowBesideACache, KnowsItsNewestEntry, LevelsBesideShards),
        *(EditsOneWeight, Vocabulary, ResamplesForEachEpoch),
    ],
)
def test_a_large_attribute_costs_only_itself_and_a_small_one_is_compared_whole(kind, fetch):
    assert set(resumes(kind, fetch)) == {(True, "")}


class CachesItsAugmentation(Rows):
    def __init__(self):
        self.cache = {}

    def __getitem__(self, index):
        if index not in self.cache:
            self.cache[index] = torch.rand(dataset_state.MAX_BYTES // 4)
        return self.cache[index][0].item()


class KeepsEachRowsHistory(Rows):
    def __init__(self):
        self.visits = {}

    def __getitem__(self, index):
        self.visits.setdefault(index, [bytes(dataset_state.MAX_BYTES)]).append("seen")
        return len(self.visits[index])


class LargeVocabulary(Vocabulary):
    def __init__(self):
        self.ids = {f"known {number}": number for number in range(100_000)}


class SkipsWhatItHasSeen(Rows):
    def __init__(self):
        self.seen = set(range(-200_000, 0))

    def __getitem__(self, index):
        is_new = index not in self.seen
        self.seen.add(index)
        return index if is_new else -1


class GetsAnotherTransform(Rows):
    def __init__(self):
        self.transform = lambda index: index

    def __getitem__(self, index):
        return self.transform(index)

    def after_step(self):
        self.transform = lambda index: -index


class CountsEpochsForALargeOrder(ResamplesForEachEpoch):
    def before_epoch(self, epoch):
        self.stage += 1
        self.order = np.arange(dataset_state.MAX_BYTES) + 100 * self.stage


class CountsVisits(Rows):
    def __init__(self):
        self.visits = np.zeros((SIZE, dataset_state.MAX_BYTES // 16))

    def __getitem__(self, index):
        self.visits[index] += 1
        return index + 100 * int(self.visits[:, 0].sum())


@FETCHES
@pytest.mark.parametrize("kind", [LargeVocabulary, SkipsWhatItHasSeen, CountsVisits])
def test_what_fetches_change_is_saved_at_any_size_unless_it_is_a_cache(kind, fetch):
    assert set(resumes(kind, fetch, [2, 3, BATCHES, BATCHES + 1])) == {(True, "")}


class HandsOutTickets(Rows):
    """A fetch cannot be repeated on the table that it has left."""

    def __init__(self):
        self.tickets = {number: number * 7 for number in range(-100_000, SIZE)}

    def __getitem__(self, index):
        return self.tickets.pop(index)

    def after_epoch(self):
        self.tickets.update({number: number for number in range(SIZE)})


def test_a_fetch_ahead_is_repeated_although_it_has_used_up_its_entries():
    assert set(resumes(HandsOutTickets, one_ahead, [2, BATCHES + 2])) == {(True, "")}


def test_a_large_value_is_copied_only_once_in_an_epoch(monkeypatch):
    copied, copy = [], dataset_state.copy.copy
    monkeypatch.setattr(dataset_state.copy, "copy", lambda one: copied.append(one) or copy(one))
    train(CountsVisits, one_ahead)
    assert 0 < sum(isinstance(one, np.ndarray) for one in copied) <= EPOCHS


def test_a_table_is_saved_once_it_has_shown_that_it_is_no_cache():
    steps = range(2 * BATCHES, 2 * BATCHES + 3)
    assert set(resumes(KeepsEachRowsHistory, iter, steps)) == {(True, "")}


@pytest.mark.parametrize(
    ("kind", "step", "name"),
    [
        (CachesItsAugmentation, BATCHES + 1, "CachesItsAugmentation.cache"),
        (KeepsEachRowsHistory, 2 * BATCHES, "KeepsEachRowsHistory.visits"),
        (LargeVocabulary, BATCHES + 1, "LargeVocabulary.ids"),
        (SkipsWhatItHasSeen, BATCHES + 1, "SkipsWhatItHasSeen.seen"),
        (GetsAnotherTransform, BATCHES + 1, "GetsAnotherTransform.transform"),
        (CountsEpochsForALargeOrder, 2 * BATCHES, "CountsEpochsForALargeOrder.stage"),
    ],
)
def test_what_is_left_out_and_affects_the_samples_is_named(kind, step, name, monkeypatch):
    monkeypatch.setattr(dataset_state, "MAX_SCRIPT_BYTES", dataset_state.MAX_BYTES)
    ((is_right, named),) = resumes(kind, iter, [step])
    assert not is_right
    assert name in named


@pytest.mark.long
@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize("kind", [FadesItsNoise, CountsBesideACache, Vocabulary])
def test_a_cache_in_a_worker_costs_only_itself(kind, is_persistent):
    options = {"num_workers": 1, "persistent_workers": is_persistent}
    assert set(resumes(kind, iter, [2, BATCHES + 1], **options)) == {(True, "")}


@pytest.mark.long
@pytest.mark.parametrize("kind", [CachesItsAugmentation, LargeVocabulary, KeepsEachRowsHistory])
def test_a_worker_reports_a_table_that_is_no_cache(kind):
    options = {"num_workers": 1, "persistent_workers": True}
    step = 2 if kind is CachesItsAugmentation else 2 * BATCHES + 1
    ((is_right, named),) = resumes(kind, iter, [step], **options)
    assert not is_right
    assert kind.__name__ in named
    assert "could not be restored" in named or "with other entries" in named


class CachesLengths(Rows):
    def __init__(self):
        self.lengths = dict.fromkeys(range(-100_000, 0), 1)

    def __getitem__(self, index):
        return self.lengths.setdefault(index, 10 * index)


@pytest.mark.long
def test_a_workers_table_of_numbers_stops_no_resume_if_they_come_back():
    options = {"num_workers": 1, "persistent_workers": True}
    assert list(resumes(CachesLengths, iter, [BATCHES + 1], **options)) == [
        (True, "the restart has not restored CachesLengths.lengths")
    ]


@pytest.mark.long
@FETCHES
@pytest.mark.parametrize("kind", [LargeVocabulary, CountsVisits])
def test_the_large_data_of_workers_is_rebuilt_from_the_start_of_the_epoch(kind, fetch):
    assert set(resumes(kind, fetch, [2, 3, BATCHES + 3], num_workers=2)) == {(True, "")}


class OpensAClient(Rows):
    """The first fetch of each process uses up a setting, as in BasicSR."""

    def __init__(self):
        self.options, self.client = {"backend": {"type": "disk"}, "scale": 4}, None

    def __getitem__(self, index):
        if self.client is None:
            self.options["backend"].pop("type")
            self.client = object()
        return index * self.options["scale"]


class HasOrderedOptions(OpensAClient):
    """Its options are small, but cannot be saved."""

    def __init__(self):
        self.options, self.client = OrderedDict(backend=OrderedDict(type="disk"), scale=4), None
        self.backend = self.options["backend"]


class CountsBesideAClient(OpensAClient):
    def __getitem__(self, index):
        self.options["scale"] += 1
        return super().__getitem__(index)


class DrawsWithItsClient(OpensAClient):
    def __getitem__(self, index):
        if self.client is None:
            self.options["scale"] = torch.rand(()).item()
        return super().__getitem__(index)


WORKERS = pytest.mark.parametrize("num_workers", [0, pytest.param(1, marks=pytest.mark.long)])


@WORKERS
@pytest.mark.parametrize("kind", [OpensAClient, HasOrderedOptions])
def test_what_each_process_changes_as_it_opens_a_client_is_not_named(kind, num_workers):
    steps = [1, 2, BATCHES, BATCHES + 1]
    assert set(resumes(kind, iter, steps, num_workers=num_workers)) == {(True, "")}


@WORKERS
@pytest.mark.parametrize("step", [1, 2])
@pytest.mark.parametrize("kind", [CountsBesideAClient, DrawsWithItsClient])
def test_a_setting_beside_a_client_is_named_if_it_comes_back_otherwise(kind, step, num_workers):
    ((is_right, named),) = resumes(kind, iter, [step], num_workers=num_workers)
    # A restart rebuilds a worker's count from the start of the epoch.
    assert is_right == (kind is CountsBesideAClient and num_workers > 0 and step == 2)
    assert is_right or f"{kind.__name__}.options" in named


def test_a_second_validation_set_may_open_a_client_too():
    def watch(dataset):
        return dataset_state.DatasetState({"second": dataset})

    first = HasOrderedOptions()
    state = watch(first)
    list(DataLoader(Rows()))
    list(DataLoader(first))
    saved = state.read()

    again = HasOrderedOptions()
    restarted = watch(again)
    restarted.write(saved)
    restarted.compare(saved)
    list(DataLoader(again))
    assert not restarted.losses.attributes


def test_a_cache_is_named_once(caplog):
    class Once(FadesItsNoise):
        pass

    with caplog.at_level("INFO", "unbroken"):
        train(Once, iter)
    assert sum("Once.cache" in record.getMessage() for record in caplog.records) == 1


@pytest.mark.parametrize("num_workers", [0, pytest.param(1, marks=pytest.mark.long)])
@pytest.mark.parametrize("change", ["none", "emptied", "another folder"])
def test_notes_about_files_are_restored_only_with_the_files(change, num_workers, tmp_path):
    class CopiesShards(Rows):
        def __init__(self):
            self.folder, self.copied = folder, set()
            folder.mkdir(exist_ok=True)

        def __getitem__(self, index):
            path = self.folder / str(index % 2)
            if index % 2 not in self.copied:
                path.write_text(path.name)
                self.copied.add(index % 2)
            return int(path.read_text())

    folder = tmp_path / "first"
    plain, checkpoints, _ = train(CopiesShards, iter, num_workers=num_workers)
    if change == "emptied":
        folder.rename(tmp_path / "gone")
    elif change == "another folder":
        folder = tmp_path / "second"
    seen, _, named = train(CopiesShards, iter, checkpoints[BATCHES + 1], num_workers=num_workers)
    assert seen == plain[BATCHES + 2 :]
    assert ("CopiesShards.copied" in named) == (change != "none")


@pytest.mark.filterwarnings("error")
def test_a_small_cache_of_files_that_have_moved_is_filled_again(tmp_path):
    class Reads(Rows):
        def __init__(self):
            self.path, self.texts = path, {}

        def __getitem__(self, index):
            if index not in self.texts:
                self.texts[index] = self.path.read_text()[index]
            return int(self.texts[index])

    path = tmp_path / "first"
    path.write_text("31415926")
    plain, checkpoints, _ = train(Reads, iter)
    path = path.rename(tmp_path / "second")
    seen, _, named = train(Reads, iter, checkpoints[BATCHES + 1])
    assert (seen, named) == (plain[BATCHES + 2 :], "")


def test_a_worker_stops_encoding_a_growing_cache(monkeypatch):
    class Tokenizer:
        def __init__(self):
            self.words = {}

    tokenizer, encoded = Tokenizer(), []
    encode = dataset_state.encode
    monkeypatch.setattr(
        dataset_state, "encode", lambda value: encoded.append(value) or encode(value)
    )
    state = dataset_state.DatasetState(
        {"Tokenizer 0": tokenizer}, dataset_state.Fetches.IN_THIS_WORKER
    )
    for batch in range(40):
        state.begin_fetch()
        tokenizer.words |= {f"{batch} {number}": "a b" for number in range(1000)}
        state.end_fetch()
        sent = state.read()
    assert sum(value is tokenizer.words for value in encoded) < 10
    assert len(sent) < 4096


@dataclasses.dataclass
class Sample:
    name: str
    label: int = 0


class Relabels(Rows):
    """Has more samples than are searched one by one."""

    def __init__(self):
        self.samples = [self.sample(number) for number in range(300)]

    def sample(self, number):
        return Sample(str(number))

    def __getitem__(self, index):
        return int(self.samples[index].name) + 1000 * self.samples[index].label

    def after_epoch(self):
        self.samples[3].label += 1


class RelabelsAtEachStep(Relabels):
    def after_step(self):
        self.samples[self.samples[0].label % SIZE].label += 1
        self.samples[0].label += 1


class RelabelsAndShuffles(Relabels):
    def after_epoch(self):
        super().after_epoch()
        self.samples.insert(0, self.samples.pop(SIZE - 1))


class RelabelsByKey(Relabels):
    def __init__(self):
        self.samples = {number: self.sample(number) for number in range(300)}


class RelabelsRecords(Rows):
    def __init__(self):
        self.samples = [{"path": Path(str(number)), "label": 0} for number in range(SIZE)]

    def __getitem__(self, index):
        return int(self.samples[index]["path"].name) + 1000 * self.samples[index]["label"]

    def after_epoch(self):
        self.samples[3]["label"] += 1


class ShufflesSamplesOfThisProcess(RelabelsAndShuffles):
    def sample(self, number):
        sample = Sample(str(number))
        sample.read_at, sample.copy = time.perf_counter(), Path(str(id(self)), str(number))
        return sample


@FETCHES
@pytest.mark.parametrize(
    "kind",
    [
        *(Relabels, RelabelsAtEachStep, RelabelsAndShuffles, RelabelsByKey, RelabelsRecords),
        ShufflesSamplesOfThisProcess,
    ],
)
def test_a_write_into_a_sample_object_is_restored(kind, fetch):
    assert set(resumes(kind, fetch, [2, BATCHES, BATCHES + 1, 2 * BATCHES + 1])) == {(True, "")}


@pytest.mark.long
def test_workers_do_not_see_a_write_into_a_sample_before_their_next_epoch():
    assert set(resumes(RelabelsAtEachStep, iter, [2, BATCHES + 2], num_workers=1)) == {(True, "")}


@pytest.mark.parametrize("hold", [lambda one: (one,), lambda one: {"ids": one}])
def test_a_datasets_first_column_is_not_copied(hold):
    class Columns(Rows):
        def __init__(self):
            self.columns = hold(torch.zeros(1).expand(1 << 40))

    assert set(resumes(Columns, iter, [2])) == {(True, "")}


def test_samples_in_another_order_get_no_edits():
    class Reversed(Relabels):
        def sample(self, number):
            return Sample(str(first - number))

    first = 300
    _, checkpoints, _ = train(Reversed, iter)
    first = 299
    with pytest.raises(ValueError, match="begins with other samples"):
        train(Reversed, iter, checkpoints[BATCHES + 1])


def test_what_fetches_keep_in_a_sample_is_taken_for_a_cache():
    class KeepsImages(RelabelsAndShuffles):
        def __getitem__(self, index):
            vars(self.samples[index]).setdefault("image", np.zeros(dataset_state.MAX_BYTES))
            return int(self.samples[index].name)

    plain, checkpoints, _ = train(KeepsImages, iter)
    assert len(checkpoints[-1]["loader"]["order"]["dataset"]) < dataset_state.MAX_BYTES
    seen, _, named = train(KeepsImages, iter, checkpoints[BATCHES])
    assert seen == plain[BATCHES + 1 :]
    assert named == "the restart has not restored KeepsImages.samples"


@pytest.mark.parametrize("kind", [Relabels, EditsOneWeight])
def test_an_edit_between_epochs_does_not_wait_for_the_occasional_audit(kind, monkeypatch):
    monkeypatch.setattr(dataset_state, "MAX_BYTES", 1 << 10)
    monkeypatch.setattr(attribute_history, "_budget", attribute_history._SearchBudget())
    # Each scan takes 0.01 s of training time.
    monkeypatch.setattr(DeepWatch, "is_affordable", lambda _, free_s: free_s >= 0.01)
    assert set(resumes(kind, iter, [BATCHES + 1])) == {(True, "")}


class ReadsItsShardsInTurn(Rows):
    """Ignores the index."""

    def __init__(self):
        self.number, self.shard, self.place = -1, None, 5

    def __getitem__(self, index):
        if self.place == 5:
            self.number, self.place = self.number + 1, 0
            self.shard = np.full(dataset_state.MAX_BYTES, self.number)
        self.place += 1
        return 100 * int(self.shard[0]) + self.place + torch.rand(()).item()


@FETCHES
@WORKERS
@pytest.mark.parametrize("kind", [ReadsItsFile, ReadsItsShardsInTurn])
def test_counters_beside_a_shard_are_rebuilt_from_the_start_of_the_epoch(kind, fetch, num_workers):
    steps = [2, 3] + [BATCHES + 2] * num_workers  # each epoch's workers begin anew
    assert set(resumes(kind, fetch, steps, num_workers=num_workers)) == {(True, "")}


class SavesItsPosition(Rows):
    def __init__(self):
        self.used, self.level = 0, 0

    def __getitem__(self, index):
        self.used += 1
        return index + 100 * self.used + 10_000 * self.level

    def after_epoch(self):
        self.level += 1

    def state_dict(self):
        return {"used": self.used}

    def load_state_dict(self, state):
        self.used = state["used"]


class StreamSavesItsPosition(IterableDataset, SavesItsPosition):
    def __iter__(self):
        return (SavesItsPosition.__getitem__(self, index) for index in range(SIZE))


@FETCHES
@pytest.mark.parametrize("kind", [SavesItsPosition, StreamSavesItsPosition])
def test_a_setting_that_the_own_state_dict_leaves_out_is_restored(kind, fetch):
    assert set(resumes(kind, fetch, [BATCHES, BATCHES + 1, 2 * BATCHES + 2])) == {(True, "")}


class EditsAfterItsWorkersHaveStarted(Rows):
    """Like a hook, which a restart calls again. Persistent workers see only the shared tensor."""

    def __init__(self):
        self.weights, self.options = np.zeros(SIZE), {"level": 0}
        self.shared = torch.zeros(()).share_memory_()

    def __getitem__(self, index):
        return index + self.weights[index] + self.options["level"] + 100 * self.shared.item()

    def before_epoch(self, epoch):
        self.weights[:] = self.options["level"] = 10 * epoch
        self.shared.fill_(epoch)


@pytest.mark.long
def test_persistent_workers_do_not_get_an_edit_that_the_first_ones_have_missed():
    options = {"num_workers": 1, "persistent_workers": True}
    found = resumes(EditsAfterItsWorkersHaveStarted, iter, [BATCHES + 1], **options)
    assert set(found) == {(True, "")}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*set_vital")
@pytest.mark.parametrize("is_seeded", [True, False])
def test_the_stream_of_a_stateful_loader_with_workers_is_compared(is_seeded, monkeypatch):
    from torchdata.stateful_dataloader import StatefulDataLoader

    class Shuffled(IterableDataset, Rows):
        def __iter__(self):
            return iter(np.random.default_rng(0 if is_seeded else None).random(SIZE).tolist())

    monkeypatch.setitem(globals(), "DataLoader", StatefulDataLoader)
    ((is_right, named),) = resumes(Shuffled, iter, [2], num_workers=1)
    assert (is_right, "did not repeat its samples" in named) == (is_seeded, not is_seeded)


@WORKERS
@pytest.mark.parametrize("kind", [Counts, Pipeline])
def test_isinstance_does_not_see_the_wrappers(kind, num_workers):
    options = {} if kind is Pipeline else {"batch_sampler": [[0], [1]]}
    loader = DataLoader(kind(), num_workers=num_workers, **options)
    iterator_class, is_batch_sampler = type(iter(loader)), kind is Pipeline
    FrameworkLoader(loader, 0, digest_of=content_digest).begin(0, RngState(0, torch.device("cpu")))
    assert isinstance(iter(loader), iterator_class)
    assert isinstance(loader.batch_sampler, torch.utils.data.BatchSampler) == is_batch_sampler


@pytest.mark.filterwarnings("ignore:.*set_vital")
def test_the_iterator_of_a_stateful_loader_keeps_its_length():
    from torchdata.stateful_dataloader import StatefulDataLoader

    loader = StatefulDataLoader(Rows())
    framework._StreamCheck(None, content_digest).observe(loader)
    assert len(iter(loader)) == SIZE


class PreloadsImages(Relabels):
    """Has 600 MB of samples, in memory that is hardly touched."""

    def sample(self, number):
        sample = Sample(str(number))
        sample.image, sample.mask = torch.empty(1 << 18), np.zeros(1 << 17)
        sample.box, sample.weight = torch.zeros(4), np.zeros(1)
        return sample

    def __getitem__(self, index):
        sample = self.samples[index]
        return super().__getitem__(index) + int(10 * sample.box[1] + 100 * sample.weight[0])

    def after_epoch(self):
        for sample in self.samples:
            sample.label += 1
        self.samples[4].box[1] += 1
        self.samples[5].weight += 1


def test_large_samples_are_not_hashed_and_their_edits_are_restored(monkeypatch):
    sizes, digest = [0], deep_watch.xxh3_64_digest
    monkeypatch.setattr(
        deep_watch,
        "xxh3_64_digest",
        lambda data: sizes.append(memoryview(data).nbytes) or digest(data),
    )
    monkeypatch.setattr(DeepWatch, "is_affordable", lambda _, free_s: free_s >= 0.01)
    monkeypatch.setattr(attribute_history, "_budget", attribute_history._SearchBudget())
    dataset_state.DatasetState({"dataset": PreloadsImages()})
    assert max(sizes) < 1 << 12
    assert set(resumes(PreloadsImages, iter, [BATCHES + 1])) == {(True, "")}
    assert max(sizes) < 1 << 12


def test_a_snapshot_scans_edited_samples_once(monkeypatch):
    state = dataset_state.DatasetState({"dataset": (dataset := Relabels())})
    dataset.after_epoch()
    state.expect_edits()
    first = state.read()
    sizes, scan = [], DeepWatch.scan
    monkeypatch.setattr(DeepWatch, "scan", lambda one: sizes.append(len(one.members)) or scan(one))
    dataset.after_epoch()
    assert state.read() != first
    assert sum(size >= len(dataset.samples) for size in sizes) == 1
