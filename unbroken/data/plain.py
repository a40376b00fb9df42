"""Iterate over a script's own loader exactly as a `for` loop does, and resume inside an epoch.

After 10 finished batches, a restart returns to the start of the epoch, so that `iter()` draws the
same order. It skips those batches, or loads and drops them, and then restores the checkpoint's
random generators. A *stream* is a loader that cannot skip batches, but `streams` are the global
generators. The *split* is the way in which batch size and ranks divide an epoch.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import count, islice
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from unbroken.core.journal.inexact import Finding
from unbroken.data.batch_size import length_of
from unbroken.data.draw_log import DrawLog
from unbroken.data.positioned import PositionedLoader, other_samples
from unbroken.data.ray_loader import unwrap_ray
from unbroken.data.split import SplitChange
from unbroken.data.workers import ResumableWorkers, needs_epoch_start
from unbroken.state.rng import HostRngState, RngState

_END = object()


class _Ahead(NamedTuple):
    """A batch that was fetched before the step boundary, with the loader's state before the fetch
    and the generators after it.
    """

    fetched: tuple[Any, str]
    state: dict[str, Any]
    streams: dict[str, Any]


class PlainLoader:
    """The loader that a script gives to `follow`: anything that can be iterated once per epoch.

    It draws the same random numbers as without this wrapper.

    Args:
        loader: The training loader.
        digest_of: Hashes a batch.

    Attributes:
        inexact: Why a restart may not reproduce the data, or "".
    """

    def __init__(self, loader: Any, digest_of: Callable[[Any], str]) -> None:
        loader, self._to_device = unwrap_ray(loader)
        self._loader = loader
        self._digest_of = digest_of
        self._position = PositionedLoader(loader, rank=0)
        self._host = HostRngState()

        # Workers have generators of their own. For an iterable dataset, these matter only if the
        # workers outlive an epoch.
        has_workers = self._position.can_skip and loader.num_workers > 0
        is_persistent = (
            isinstance(loader, DataLoader)
            and loader.persistent_workers
            and not hasattr(loader, "state_dict")
        )
        self._workers: ResumableWorkers | None = None
        if has_workers or is_persistent:
            self._workers = ResumableWorkers(getattr(loader, "base_dataloader", loader))

        # Resumable workers repeat their draws, and a list its order. What remains inexact is a
        # stream.
        is_repeatable = has_workers or isinstance(loader, list | tuple)
        self.inexact = "" if is_repeatable else self._position.inexact
        self._is_stream = bool(self.inexact)

        self._has_begun = False
        self._is_inside_epoch = False
        self._ahead: _Ahead | None = None
        self._at_epoch_start: dict[int, bytes] = {}
        """The workers' state from which an iterable dataset is read again."""
        self._latest: Mapping[str, Any] = {}
        """A stream's latest batch: its "digest", and the generators before it ("streams")."""
        self._draws = DrawLog()

        # After a restart
        self._saved: Mapping[str, Any] = {}
        self._is_resplit = False
        self._is_converted = False
        self._mismatch: list[Finding] = []

    @property
    def length(self) -> int | None:
        """The number of batches in an epoch, if it is known."""
        try:
            return len(self._loader)
        except TypeError:
            return None

    def metadata(self) -> dict[str, Any]:
        """Return what a restart compares with the checkpoint."""
        dataset: Any = getattr(self._loader, "dataset", None)
        batch_size = getattr(self._loader, "batch_size", 0) or 0
        return {"batch": batch_size, "num_samples": length_of(dataset)}

    def state(self) -> dict[str, Any]:
        """Return what `restore` needs.

        A batch from `look_ahead` does not count as fetched until `take` is called.
        """
        if self._ahead is not None:
            return self._ahead.state
        state: dict[str, Any] = {
            "position": self._position.state(),
            "workers": dict(self._worker_states()),
        }
        if self._latest:
            state["latest"] = self._latest
        if draws := self._draws.state():
            state["draws"] = draws
        return state

    def _worker_states(self) -> Mapping[int, bytes]:
        """Return the workers' generators at the batch from which a restart will load again."""
        if self._is_stream or self._workers is None:
            return self._at_epoch_start
        states = self._workers.states
        if self._is_inside_epoch:
            return states.rounds[max(states.rounds)]
        return states.latest

    def resplit(
        self, saved: Mapping[str, Any], epoch: int, done: int, change: SplitChange
    ) -> int | None:
        """Convert `saved` to another batch split, as `PositionedLoader.resplit` does."""
        converted = self._position.resplit(saved["position"], epoch, done, change)
        self._is_converted = converted is not None
        return converted

    def restore(self, saved: Mapping[str, Any], *, is_resplit: bool) -> None:
        """Restore the samplers. Call it before the script's own code at the start of the epoch."""
        self._saved = saved["position"]
        self._latest = saved.get("latest", {})
        self._draws = DrawLog(None if is_resplit else saved.get("draws"))
        self._is_resplit = is_resplit
        self._position.restore(self._saved, is_resplit=is_resplit)

        # Under another split the workers load other batches, so their generators have nothing to
        # continue.
        if self._workers is not None and not is_resplit:
            self._workers.states.latest.update(saved["workers"])
            self._at_epoch_start = dict(saved["workers"])

    def iterate(self, epoch: int, done: int, streams: RngState) -> Iterator[tuple[Any, str]]:
        """Return (batch, digest) for `epoch` after the first `done`.

        If `done` is not 0, `streams` must be as at the checkpoint.
        """
        if not done:
            self._begin_workers(epoch, 0, is_resumed=False)
            self._position.begin(epoch, streams)
            self._draws = DrawLog()
            return self._fetch(self._in_turns(iter(self._loader)))

        at_checkpoint = streams.read()
        num_reloaded = self._num_reloaded(done)
        workers = None if self._is_stream else self._workers
        # Workers that began with this epoch can rebuild unsaved data by loading all of it again.
        is_first_epoch_of_workers = workers and not (epoch and self._loader.persistent_workers)
        if workers and is_first_epoch_of_workers and needs_epoch_start(workers.states.latest, {}):
            workers.states.latest.clear()
            num_reloaded = done
        num_skipped = done - num_reloaded

        # iter() starts the workers and draws their seed, so they and the generators must first be
        # as at the start of the epoch.
        self._begin_workers(epoch, num_skipped, is_resumed=True)
        self._position.enter(epoch, streams, self._saved, num_skipped)
        batches = self._in_turns(iter(self._loader))

        # If the saved order could not be converted to the new split, the sampler draws its order at
        # the first fetch, and still needs the generators of the epoch's start then.
        draws_order_anew = self._is_resplit and self._position.can_skip and not self._is_converted
        if draws_order_anew:
            return self._fetch(islice(batches, num_reloaded, None))

        if self._latest and not self._is_resplit:
            self._read_again(batches, done)
        else:
            _drop(batches, num_reloaded)

        # The dropped batches may have drawn random numbers, so the checkpoint's generators come
        # last.
        self._position.catch_up(streams, at_checkpoint, self._saved)
        return self._fetch(batches)

    def _num_reloaded(self, done: int) -> int:
        """Return how many of the finished batches a restart has to load again and drop.

        It skips the others without loading them.
        """
        if not self._position.can_skip or self._position.needs_epoch_start(self._saved):
            return done
        if self._workers is None:
            return 0
        # Each batch must keep its worker. With 4 workers and 10 batches done, skip 8 and reload 2.
        return int(done % self._loader.num_workers)

    def look_ahead(self, batches: Iterator[tuple[Any, str]], streams: RngState) -> bool:
        """Return whether another batch follows.

        If so, `state` and the generators do not show the fetch until `take` is called.
        """
        state = self.state()
        before = streams.read()
        fetched = next(batches, None)
        if fetched is None:
            return False
        self._ahead = _Ahead(fetched, state, streams.read())
        streams.write(before)
        return True

    def take(self, batches: Iterator[tuple[Any, str]], streams: RngState) -> tuple[Any, str] | None:
        """Return the next batch and its digest, or None at the end of the epoch."""
        ahead = self._ahead
        self._ahead = None
        if ahead is None:
            return next(batches, None)
        streams.write(ahead.streams)
        return ahead.fetched

    def tolerate_errors(self) -> None:
        """Deliver a `FailedBatch` instead of an exception, where the loader can go on after one."""
        self._position.tolerate_errors()
        if self._workers is not None:
            self._workers.tolerates_errors = True

    def mismatch(self) -> list[Finding]:
        """Return the evidence that this restart has not reproduced the data."""
        of_workers = self._workers.mismatch if self._workers is not None else []
        return self._mismatch + of_workers + self._position.mismatch()

    def _begin_workers(self, epoch: int, position: int, *, is_resumed: bool) -> None:
        is_first = not self._has_begun
        self._has_begun = True
        self._is_inside_epoch = True
        workers = self._workers
        if workers is None:
            return

        # This process begins in a later epoch, when the persistent workers of an uninterrupted run
        # would be running already.
        if is_first and epoch:
            workers.load(workers.states.latest, are_running=True)
        workers.begin(position, workers.states.latest if is_resumed else None)

    def _in_turns(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Record or repeat the draws of a stream's fetches."""

        def fetch(turn: int) -> Any:
            self._draws.begin(turn)
            try:
                return next(batches)
            finally:
                self._draws.end()

        return map(fetch, count()) if self._is_stream else batches

    def _fetch(self, batches: Iterator[Any]) -> Iterator[tuple[Any, str]]:
        while True:
            before = self._host.read() if self._is_stream else {}
            batch = next(batches, _END)
            if batch is _END:
                self._is_inside_epoch = False
                return

            # Hash the batch while it is still on the host.
            digest = self._digest_of(batch)
            self._latest = {"streams": before, "digest": digest} if self._is_stream else {}
            yield self._to_device(batch), digest

    def _read_again(self, batches: Iterator[Any], done: int) -> None:
        """Read an iterable dataset up to the saved position, and compare the last batch with the
        one that was trained on.
        """
        _drop(batches, done - 1)
        # Augmentation may share the global generators with the model.
        self._host.write(self._latest["streams"])
        if self._digest_of(next(batches, None)) != self._latest["digest"]:
            self._mismatch = [other_samples(self._loader)]
        self._position.restore_objects(self._saved)

    def end_epoch(self) -> None:
        """Account for batches that were prefetched before a `break`."""
        self._is_inside_epoch = False
        self._position.expect_edits()
        if self._workers is not None:
            self._workers.drain()
            self._at_epoch_start = dict(self._workers.states.latest)

    def close(self) -> None:
        """Give the loader its own sampler back."""
        self._position.remove()
        if self._workers is not None:
            self._workers.remove()


def _drop(batches: Iterator[Any], num: int) -> None:
    deque(islice(batches, num), maxlen=0)
