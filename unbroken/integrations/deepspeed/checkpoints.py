"""Atomic, verified checkpoints without pickle for DeepSpeed (ZeRO stages 0 to 3).

    save_checkpoint(engine, "checkpoints", client_state={"epoch": 3})
        # replaces engine.save_checkpoint(...)
    path, client_state = load_checkpoint(engine, "checkpoints")
        # replaces engine.load_checkpoint(...)

DeepSpeed still builds and loads its state dicts. A checkpoint engine passes them to the DCP
integration. For automatic snapshots, the data position and a certificate, pass the engine to
`unbroken.follow` instead.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Any

from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner, DefaultSavePlanner
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save

from unbroken.core.errors import LayoutMismatch, NoCheckpoint, Refused
from unbroken.core.limits import KEEP_NEWEST
from unbroken.integrations.dcp import StorageReader, StorageWriter, latest
from unbroken.integrations.dcp import memory as dcp_memory
from unbroken.integrations.dcp.location import Url
from unbroken.integrations.deepspeed.reshard import Recut
from unbroken.integrations.versions import require
from unbroken.state.deepspeed import cpu_adam

UNTESTED = (0, 21)
"""The first version that is not tested."""

require("deepspeed", UNTESTED, extra="deepspeed")

# Import DeepSpeed only after its version has been checked.
from deepspeed.runtime.checkpoint_engine.checkpoint_engine import CheckpointEngine  # noqa: E402
from deepspeed.runtime.fp16.loss_scaler import DynamicLossScaler, LossScaler  # noqa: E402
from deepspeed.runtime.zero.config import ZeroStageEnum  # noqa: E402
from deepspeed.utils import groups  # noqa: E402
from deepspeed.utils.tensor_fragment import fragment_address  # noqa: E402

__all__ = ["load_checkpoint", "save_checkpoint"]

_OWN = {
    f"deepspeed.{kind.__name__}": kind
    for kind in (DynamicLossScaler, LossScaler, ZeroStageEnum, fragment_address)
}
"""Objects that DeepSpeed puts into its state dicts, stored as their plain values under
these names.
"""
_FILE = re.compile(r"\w+\.pt")
_RANK = re.compile(r"(?<=_pp_rank_)\d+")
_TAG = re.compile(r"tag of \d+ ranks")
"""Every rank requests this key.

It contains the world size, so a fallback never selects a checkpoint with other files.
"""


def save_checkpoint(
    engine: Any,
    save_dir: Url,
    tag: str | None = None,
    client_state: Mapping[str, Any] | None = None,
    exclude_frozen_parameters: bool = False,
    *,
    keep: int = KEEP_NEWEST,
    milestone: bool = False,
    memory: bool = False,
) -> None:
    """Replace `engine.save_checkpoint`.

    Call on all ranks; without `memory`, the checkpoint is durable on return.

    Args:
        engine: The engine. Its `global_steps` is the step, and a second save of a step replaces the
            first.
        save_dir: Folder or URL for all steps.
        tag: Label that `load_checkpoint` returns in its path.
        client_state: Extra state. Each rank gets its own back.
        exclude_frozen_parameters: As in DeepSpeed.
        keep: Number of recent checkpoints to keep, in addition to milestones.
        milestone: Never remove this checkpoint.
        memory: Return after a memory snapshot, and write in the background. See
            `unbroken.integrations.dcp.memory.save`.

    Raises:
        Refused: The engine offloads optimizer state to NVMe or has AutoEP layers.
        CheckpointException: See `unbroken.integrations.dcp.StorageWriter`.
    """
    if engine.zero_nvme_offload_optimizer():
        raise Refused(
            "optimizer state offloaded to NVMe is not in DeepSpeed's state dicts: use "
            "engine.save_checkpoint()"
        )
    if any(type(layer).__name__ == "AutoEPMoELayer" for layer in engine.module.modules()):
        raise Refused("AutoEP layers are not supported: use engine.save_checkpoint()")
    tag = f"global_step{engine.global_steps}" if tag is None else str(tag)
    files = _Files(
        {
            f"tag of {engine.world_size} ranks": tag,
            _client(engine.global_rank): _plain(dict(client_state or {})),
        }
    )
    with _seam(engine, files) as folder:
        engine.save_checkpoint(folder, tag, {}, False, exclude_frozen_parameters)
    step = engine.global_steps
    planner = DefaultSavePlanner(flatten_state_dict=False, flatten_sharded_tensors=False)
    if memory:
        dcp_memory.save(
            files.states, save_dir, step=step, keep=keep, milestone=milestone, planner=planner
        )
    else:
        save(
            files.states,
            storage_writer=StorageWriter(save_dir, step=step, keep=keep, milestone=milestone),
            planner=planner,
        )


def load_checkpoint(
    engine: Any, load_dir: Url, step: int | None = None, *, memory: bool = False, **options: Any
) -> tuple[str | None, dict[str, Any] | None]:
    """Replace `engine.load_checkpoint`.

    Call on all ranks; the engine changes only after every rank has verified its data.

    Args:
        engine: The engine to load into.
        load_dir: Folder or URL for all steps.
        step: Step to load. Default: the newest intact checkpoint.
        memory: Prefer memory snapshots. Pass it if the job saves with `memory=True`.
        **options: Passed to `engine.load_checkpoint`.

    Returns:
        The checkpoint's path and the client state, or (None, None) if nothing was ever saved there.

    Raises:
        NoCheckpoint: No usable checkpoint matches.
        Refused: The ZeRO stage, precision, parallelism or parameter order is incompatible.
        CheckpointException: See `unbroken.integrations.dcp.StorageReader`.
    """
    if (tag := options.pop("tag", None)) is not None:
        raise Refused(f"tag={tag!r}: checkpoints are selected by their step: pass step=... instead")
    if memory:
        loaded = dcp_memory.load_with(partial(_read, engine), load_dir, step)
    else:
        loaded = (
            None
            if step is None and latest(load_dir) is None
            else _read(engine, StorageReader(load_dir, step))
        )
    if loaded is None:
        return None, None
    share, states = loaded
    if not options.get("load_module_only"):
        _check_parameter_order(engine, states)
    initial_betas = cpu_adam.betas_of(engine.optimizer)
    with _seam(engine, _Files(states)) as folder:
        place = Path(folder, "checkpoint")  # the stored tag is never used as a path
        place.mkdir()
        for name in share.looked_for:  # DeepSpeed checks that the files exist before it loads any
            (place / name).touch()
        _, found = engine.load_checkpoint(folder, place.name, **options)
    cpu_adam.replay_bias_correction(engine.optimizer, initial_betas)
    return os.path.join(os.fspath(load_dir), states[share.tag]), {
        **found,
        **_live(states[share.client]),
    }


def _check_parameter_order(engine: Any, states: Mapping[str, Any]) -> None:
    """Refuse reordered parameters.

    ZeRO stores master weights and moments in flat tensors, which it loads by position.
    """
    stored = states[os.path.basename(engine._get_ckpt_name("", ""))].get("param_shapes")
    if (
        not stored
        or not engine.zero_optimization()
        or not hasattr(engine.optimizer, "param_groups")
    ):
        return
    before, now = (
        [name for group in groups_ for name in group]
        for groups_ in (stored, engine._get_zero_param_shapes())
    )
    if before != now and sorted(before) == sorted(now):
        moved = tuple(name for name, saved in zip(now, before, strict=True) if name != saved)
        raise LayoutMismatch(
            f"parameter {moved[0]!r} has another position in the optimizer than when it was "
            "saved, so ZeRO would load another parameter's state into it. Restore the order of "
            "the parameters.",
            mismatched=moved,
        )


def _read(engine: Any, reader: StorageReader) -> tuple[_Share, dict[str, Any]]:
    """Read the files that this rank needs. All ranks have verified theirs on return."""
    share = _Share(engine, reader.read_metadata().state_dict_metadata.keys())
    states: dict[str, Any] = dict.fromkeys(share.names)
    try:
        load(
            states,
            storage_reader=reader,
            planner=DefaultLoadPlanner(flatten_state_dict=False, flatten_sharded_tensors=False),
        )
    except CheckpointException as error:
        is_none_usable = any(
            isinstance(reason, NoCheckpoint) for reason, _ in error.failures.values()
        )
        older = reader.older() if is_none_usable else None
        if older is None:
            raise
        return _read(engine, older)  # an older step may have another world size, so other files
    share.take(states)
    return share, states


class _Files(CheckpointEngine):  # type: ignore[misc]
    """A DeepSpeed checkpoint engine that keeps each file's state dict in memory, by file name."""

    def __init__(self, states: dict[str, Any]) -> None:
        super().__init__()
        self.states = states

    def create(self, info: Any) -> None:
        pass

    def save(self, state_dict: Any, path: str) -> None:
        self.states[os.path.basename(path)] = _plain(state_dict)

    def load(self, path: str, map_location: Any = None) -> Any:
        return _live(self.states[os.path.basename(path)])

    def commit(self, info: Any) -> bool:
        return True

    def preserves_storage_sharing(self) -> bool:
        return False


@contextmanager
def _seam(engine: Any, files: _Files) -> Iterator[str]:
    """Redirect the engine's checkpoint I/O to `files`, and yield a temporary folder for its other
    output.
    """
    before = engine.checkpoint_engine
    engine.checkpoint_engine = files
    try:
        with tempfile.TemporaryDirectory(prefix="unbroken-") as folder:
            yield folder
    finally:
        engine.checkpoint_engine = before


class _Share:
    """Selects the files that a rank needs, and reshards them if the world size changed.

    Attributes:
        names: The keys to read from the checkpoint.
        looked_for: The files that must exist for DeepSpeed to load any.
        tag, client: The keys of the checkpoint's tag, and of this rank's client state.
    """

    def __init__(self, engine: Any, names: Collection[str]) -> None:
        self._model = os.path.basename(engine._get_ckpt_name("", ""))
        self._optimizer = (
            os.path.basename(engine._get_zero_ckpt_name("", ""))
            if engine.zero_optimization()
            else ""
        )
        self._num_ranks = self._num_before = engine.seq_dp_world_size
        holding = [0]
        if self._optimizer:
            self._rank = int(_RANK.findall(self._optimizer)[0])
            self._num_before = sum(_of(0, name) == _of(0, self._optimizer) for name in names)
            holding = [self._rank]
        if self._num_before not in (0, self._num_ranks):
            if engine.has_moe_layers:
                raise Refused(
                    f"experts saved on {self._num_before} ranks need the same number of ranks to "
                    f"load, not {self._num_ranks}"
                )
            self._recut = Recut(
                engine.optimizer, engine.module, self._rank, self._num_before, self._num_ranks
            )
            holding = self._recut.holders
        self._holders = {
            holder: (_of(holder, self._model), _of(holder, self._optimizer)) for holder in holding
        }
        self.looked_for = {
            _of(rank, name)
            for rank in range(self._num_ranks)
            for name in (self._model, self._optimizer)
            if name
        }
        self.looked_for |= set(filter(_FILE.fullmatch, names))
        self.tag = next(filter(_TAG.fullmatch, names), "tag")
        self.client = (
            _client(engine.global_rank) if _client(engine.global_rank) in names else _client(0)
        )
        files = {name for pair in self._holders.values() for name in pair if name}
        self.names = sorted({self.tag, self.client, *files, *_experts(engine)})
        if missing := set(self.names) - set(names):
            raise Refused(
                f"no {min(missing)} in this checkpoint: it was saved with another stage of ZeRO, "
                "precision or kind of parallelism"
            )

    def take(self, states: dict[str, Any]) -> None:
        """Add this rank's resharded files to the loaded `states`, if the world size has changed."""
        if self._num_before != self._num_ranks:
            files = {
                holder: (states[model], states[optimizer])
                for holder, (model, optimizer) in self._holders.items()
            }
            states[self._model], states[self._optimizer] = self._recut(files)


class _Asked(_Files):
    """A checkpoint engine that loads nothing, and records which files DeepSpeed asks for."""

    def load(self, path: str, map_location: Any = None) -> Any:
        self.states[os.path.basename(path)] = None
        return {}


def _experts(engine: Any) -> Collection[str]:
    """The files of this rank's experts: those that DeepSpeed itself asks for."""
    if not engine.has_moe_layers:
        return ()
    asked = _Asked({})
    rank = (
        {"checkpoint_mp_rank": engine.checkpoint_mp_rank}
        if hasattr(engine, "checkpoint_mp_rank")
        else {"mpu": engine.mpu}
    )
    engine.load_moe_state_dict("", "", {}, False, engine.module, checkpoint_engine=asked, **rank)
    if not engine.zero_optimization():
        asked.load(
            engine._get_optimizer_ckpt_name(
                "", "", groups._get_expert_parallel_rank(groups._get_max_expert_size_name())
            )
        )
    return asked.states


def _client(rank: int) -> str:
    """Return the key of a rank's client state.

    Below stage 3, DeepSpeed's own files keep only one rank's.
    """
    return f"client_state of rank {rank}"


def _of(rank: int, name: str) -> str:
    """Return the name that this checkpoint file has on the data-parallel rank `rank`."""
    return _RANK.sub(str(rank), name)


def _plain(value: Any) -> Any:
    """Replace DeepSpeed's objects in `value` with their plain contents."""
    name = f"deepspeed.{type(value).__name__}"
    if _OWN.get(name) is type(value):
        return {name: value.value if isinstance(value, Enum) else dict(vars(value))}
    return _mapped(_plain, value)


def _live(value: Any) -> Any:
    """The opposite of `_plain`."""
    if type(value) is dict and len(value) == 1 and (kind := _OWN.get(next(iter(value)))):
        (inside,) = value.values()
        if issubclass(kind, Enum):
            return kind(inside)
        made = object.__new__(kind)
        vars(made).update(inside)
        return made
    return _mapped(_live, value)


def _mapped(change: Callable[[Any], Any], value: Any) -> Any:
    if type(value) in (dict, OrderedDict):
        return type(value)((key, change(inner)) for key, inner in value.items())
    if type(value) in (list, tuple):
        return type(value)(map(change, value))
    return value
