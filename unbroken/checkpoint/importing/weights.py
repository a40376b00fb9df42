"""Match foreign weights to live ones by name, ignoring wrapper prefixes if that makes all match,
and report every mismatch.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field

import torch

from unbroken.checkpoint.importing.deferred import refusal
from unbroken.core.limits import MAX_DEPTH
from unbroken.state import names, sharded, tensors, wrappers
from unbroken.state.training_state import TrainingState
from unbroken.state.zero3 import full_form

WRAPPERS = ("module.", "_orig_mod.", "model.")
"""The prefixes of DDP and DataParallel, of torch.compile, and of a LightningModule's usual model
attribute.
"""

_INNER = re.compile(r"(?:(?<=^)|(?<=\.))(?:module|_orig_mod)\.")


@dataclass
class Pairing:
    """The source's name for each live tensor (`pairs`), and the mismatches.

    `stripped` describes the ignored prefixes.
    """

    pairs: dict[str, str] = field(default_factory=dict)
    missing: list[str] = field(default_factory=list)
    unexpected: list[str] = field(default_factory=list)
    mismatched: list[str] = field(default_factory=list)
    stripped: str = ""


@dataclass
class Live:
    """Live tensors under all their names.

    Each entry of `needed` lists one tensor's names, of which a source must have at least one.
    """

    tensors: dict[str, torch.Tensor]
    needed: list[list[str]]

    @classmethod
    def of(cls, state: TrainingState, source_names: Collection[str] = ()) -> Live:
        """Collect parameters and buffers. Non-persistent buffers are optional.

        A quantized weight stands for its inner tensors if the source has such names, as a
        checkpoint of the same model does.
        """
        found: dict[str, torch.Tensor] = {}
        for key, model in state.parts.models.items():
            for name, value in (names.parameters(model) | names.buffers(model)).items():
                parts = wrappers.leaves(value, name)
                is_stored_inside = name not in parts and any(
                    other.endswith(tuple(parts)) for other in source_names
                )
                if not is_stored_inside:
                    parts = {name: value}
                for path, tensor in parts.items():
                    found[f"{key}.{path}" if key else path] = tensor
        transient = set(names.transient_buffers(state.parts.models))
        tied: dict[int, list[str]] = {}
        for name, value in found.items():
            if name not in transient:
                tied.setdefault(id(value), []).append(name)
        return cls(found, list(tied.values()))


def peeled(given: Mapping[str, str]) -> Iterator[tuple[dict[str, str], str]]:
    """Yield the names as they are, and again after stripping each prefix that all of them have.

    For "module.model.w", the names are that, "model.w" and "w". Each result maps the stripped to
    the original names, and says what was stripped. The last may strip wrappers inside the names.
    """
    current, gone = dict(given), ""
    for _ in range(MAX_DEPTH):
        yield current, gone
        prefix = next(
            (w for w in WRAPPERS if current and all(name.startswith(w) for name in current)), None
        )
        if prefix is None:
            break
        current = {name.removeprefix(prefix): value for name, value in current.items()}
        gone = gone + prefix
    inside = {_INNER.sub("", name): value for name, value in given.items()}
    if len(inside) == len(given) and inside != given:
        yield inside, "module. and _orig_mod. inside names"


def pair(live: Live, foreign: Mapping[str, torch.Tensor], *, cast: bool) -> Pairing:
    """Match the tensors, using the prefix stripping that leaves the fewest unmatched.

    Ties go to the simplest.
    """
    best: Pairing | None = None
    ours, theirs = {name: name for name in live.tensors}, {name: name for name in foreign}
    for mine, mine_gone in (*peeled(ours), *_without_stages(ours)):
        for other, other_gone in peeled(theirs):
            found = _matched(live, mine, other)
            found.stripped = "; ".join(
                text
                for text, gone in (
                    (f"names in the source lose {other_gone}", other_gone),
                    (f"live names lose {mine_gone}", mine_gone),
                )
                if gone
            )
            if best is None or _rest(found) < _rest(best):
                best = found
    assert best is not None
    for name, source in best.pairs.items():
        best.mismatched += _misfit(name, full_form(live.tensors[name]), foreign[source], cast=cast)
    best.mismatched += _drifted(live, best, foreign)
    return best


def _without_stages(given: Mapping[str, str]) -> Iterator[tuple[dict[str, str], str]]:
    """Yield the names that the tensors of pipeline stages have in the whole model, unless they are
    ambiguous.
    """
    bare = {re.sub(r"^stage\d+\.", "", name): value for name, value in given.items()}
    if len(bare) == len(given) and bare != given:
        yield bare, "their stage"


def _rest(found: Pairing) -> int:
    return len(found.missing) + len(found.unexpected)


def _matched(live: Live, mine: Mapping[str, str], other: Mapping[str, str]) -> Pairing:
    found = Pairing()
    bare = {name: short for short, name in mine.items()}
    found.pairs = {name: other[short] for short, name in mine.items() if short in other}
    found.unexpected = [name for short, name in other.items() if short not in mine]
    for tied in live.needed:
        if not any(bare.get(name) in other for name in tied):
            found.missing.append(tied[0])
    return found


def form(tensor: torch.Tensor) -> str:
    """Format a tensor's dtype and shape, such as "float32[4, 3]"."""
    return f"{tensors.name_of(tensor.dtype)}{list(tensor.shape)}"


def _misfit(name: str, live: torch.Tensor, foreign: torch.Tensor, *, cast: bool) -> list[str]:
    reason = refusal(foreign)
    castable = foreign.dtype is live.dtype or (cast and torch.can_cast(foreign.dtype, live.dtype))
    if torch.nn.parameter.is_lazy(live):
        return (
            []
            if reason is None and castable
            else [
                f"{name}: {reason or form(foreign)} in the source, uninitialized {live.dtype} live"
            ]
        )
    if reason is None and foreign.shape == live.shape and castable:
        return []
    hint = (
        "; cast=True converts it"
        if reason is None and foreign.shape == live.shape and not cast
        else ""
    )
    return [f"{name}: {reason or form(foreign)} in the source, {form(live)} live{hint}"]


def _drifted(live: Live, found: Pairing, foreign: Mapping[str, torch.Tensor]) -> list[str]:
    """Report tied live tensors that have different values in the source."""
    wrong = []
    for tied in live.needed:
        have = [name for name in tied if name in found.pairs]
        first = foreign[found.pairs[have[0]]] if have else None
        for name in have[1:]:
            other = foreign[found.pairs[name]]
            if (
                first is not None
                and other is not first
                and not _is_same(first, other, live.tensors[name])
            ):
                wrong.append(
                    f"{name}: is one tensor with {have[0]} here, and the source has other values "
                    "for it"
                )
    return wrong


def _is_same(first: torch.Tensor, other: torch.Tensor, live: torch.Tensor) -> bool:
    """Compare two tensors of the source within this rank's shard."""
    if (first.shape, first.dtype) != (other.shape, other.dtype):
        return False
    is_sharded = sharded.is_distributed(live) and live.shape == first.shape
    return (
        torch.equal(sharded.part_of(first, live), sharded.part_of(other, live))
        if is_sharded
        else torch.equal(first, other)
    )
