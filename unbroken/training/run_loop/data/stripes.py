"""Split a stream into one stripe per unit, each with its own position, so that it resumes at any
world size.

With one stream for all units, each rank would have to read all of it. With a row number as the
position, a resume would have to read most of an epoch again.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from typing import Any

from unbroken.core.limits import MAX_UNITS
from unbroken.core.options.values import as_int
from unbroken.core.order.streams import stream_seed
from unbroken.data.source import Grade, Unit, kept_streams, seed_streams
from unbroken.training.run_loop.data.foreign import StatefulLoader


class Stripes:
    """Streaming data that resumes exactly at any world size.

    Unit u of each step is the next batch of stripe u.

    For a Hugging Face stream:

        Stripes(
            lambda u, units: split_dataset_by_node(stream, u, units).batch(8).with_format("torch"),
            units=16,
        )

    A rank opens only the stripes of its own units, and each stripe starts its next epoch
    independently. Random numbers drawn in this process while loading a batch depend only on its
    position in the stripe. Costs 0.2 ms per unit, plus each stripe's seek at startup.

    Args:
        open_stripe: `open_stripe(u, units)` returns an iterable over the batches of stripe u, with
            `state_dict` and `load_state_dict`.
        units: The number of stripes, which is also the number of units per step.

    Raises:
        ValueError: `units` is not a positive integer or exceeds the limit.
    """

    def __init__(self, open_stripe: Callable[[int, int], Any], *, units: int) -> None:
        units = as_int(units)
        if isinstance(units, bool) or not isinstance(units, int) or not 1 <= units <= MAX_UNITS:
            raise ValueError(
                f"units must be an integer from 1 to {MAX_UNITS}, the stripes of the stream and "
                f"units of a step, not {units!r}"
            )
        self.open_stripe = open_stripe
        self.units = units


class _Stripe(StatefulLoader):
    """A loader whose random numbers for each batch depend on the batch's position in the stripe."""

    def _pull(self, unit: int) -> Unit:
        with kept_streams():
            seed_streams(stream_seed(self._epoch, self._batches_in_epoch, unit, "stripe"))
            return super()._pull(unit)


def _own(loader: Any) -> Any:
    """Copy a loader to give it a private position.

    Streams derived from one Hugging Face stream share their row counters.
    """
    try:
        return copy.deepcopy(loader)
    except TypeError:  # an open file, which two stripes cannot share
        return loader


class StripedSource:
    """This rank's stripes."""

    grade: Grade = "exact"

    def __init__(self, stripes: Stripes, units: int | None) -> None:
        if units not in (None, stripes.units):
            raise ValueError(
                f"units={units}, but the data are cut into {stripes.units} stripes, one per unit: "
                "leave units= of the Run out"
            )
        self._given = stripes
        self._stripes: dict[int, _Stripe] = {}

    def facts(self) -> dict[str, Any]:
        return {"kind": "foreign", "ids": "unknown", "stripes": self._given.units}

    def recorded(self) -> dict[str, Any]:
        return {}

    def default_units(self, world_size: int) -> int:
        return self._given.units

    def num_steps(self) -> int | None:
        return None

    def bind(self, *, units: int, block: range, rank: int, world_size: int) -> None:
        """Open the stripes of `block`. Raises TypeError for one that cannot report its position."""
        assert units == self._given.units, "the run's metadata fixes the stripes"
        self.close()
        self._stripes = {unit: self._open(unit) for unit in block}

    def _open(self, unit: int) -> _Stripe:
        units = self._given.units
        loader = _own(self._given.open_stripe(unit, units))
        missing = [
            name
            for name in ("__iter__", "state_dict", "load_state_dict")
            if not hasattr(loader, name)
        ]
        if missing:
            raise TypeError(
                f"stripe {unit} is a {type(loader).__name__} without {missing[0]}: its position "
                "could not be restored"
            )
        stripe = _Stripe(loader, units=units, rank=unit, world_size=units)
        stripe.bind(units=units, block=range(unit, unit + 1), rank=unit, world_size=units)
        return stripe

    def example(self, step: int) -> Unit:
        """Load the first batch of the first stripe, without moving the position."""
        with closing(self._open(0)) as stripe:
            return next(stripe.units())

    def seek(self, step: int) -> None:
        """Move every stripe to the current step or the next."""
        for stripe in self._stripes.values():
            stripe.seek(step)

    def units(self) -> Iterator[Unit]:
        return self._units([stripe.units() for stripe in self._stripes.values()])

    def _units(self, stripes: list[Iterator[Unit]]) -> Iterator[Unit]:
        while stripes:
            for stripe in stripes:
                unit = next(stripe, None)
                if unit is None:  # after a concurrent seek or close
                    return
                yield unit

    def state(self) -> dict[str, Any]:
        """Return the states by unit, so that any rank can take over a stripe."""
        return {str(unit): stripe.state() for unit, stripe in self._stripes.items()}

    def load_state(self, state: Mapping[str, Any], step: int) -> None:
        """Restore the stripes from `state`, the merged state of all ranks."""
        for unit, stripe in self._stripes.items():
            stripe.load_state(state[str(unit)], step)

    def close(self) -> None:
        for stripe in self._stripes.values():
            stripe.close()
