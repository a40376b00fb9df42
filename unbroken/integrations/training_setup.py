"""What an adapter says about its training: the model, the loader, and the settings of its steps.

`Adapter.describe` returns a `TrainingSetup`. A *stack* is a training library, such as Lightning. A
*batch split* is the batch size, the gradient accumulation and the number of ranks together.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from unbroken.core.journal.inexact import Finding
from unbroken.data.kept_batch import KeptBatch
from unbroken.data.split import SplitChange
from unbroken.integrations.hooks import do_nothing
from unbroken.state.engine import Engine
from unbroken.state.parts import Parts, keyed_parts
from unbroken.state.stages import Stages, unpack_stages
from unbroken.training.own_loops.held.roots import Roots
from unbroken.training.own_loops.patience import Patience


class Origin(NamedTuple):
    """One of the stack's own checkpoints that a new run starts from.

    The journal and the certificate name it.

    Attributes:
        source: Its name, such as "checkpoint-500".
        format: The name of its format.
        step: The number of optimizer updates before it.
        is_loaded: Whether the stack has loaded it already. Otherwise it does so between `open` and
            `start_epoch`.
        counts_on: Whether the stack continues at that step, and the run then does too. False if it
            only takes the weights.
    """

    source: str
    format: str
    step: int
    is_loaded: bool = True
    counts_on: bool = True


@dataclass(kw_only=True)
class TrainingSetup:
    """The live objects and the settings of one training.

    Attributes:
        model: A module or a pipeline stage, or a list or dict of them.
        optimizer: An optimizer, or a list or dict of them.
        settings: The JSON values that decide which samples each step gets. A restart with other
            values is refused, apart from those of the batch split and the number of samples.
        batches_per_step: The number of micro-batches in one step, over all ranks.
        scheduler: A scheduler, or a list or dict of them.
        scaler: A GradScaler.
        wrapper: The DDP wrapper or the DeepSpeed engine around `model`, or a list of them.
        extras: Other state that is equal on all ranks, by name: objects with `state_dict`,
            generators or plain values.
        rank_extras: Like `extras`, for state that differs between ranks.
        loader: The training DataLoader, for `start_epoch` to position. With it, the workers of all
            other loaders are resumed too.
        restores_position: Whether the stack or the adapter positions `loader` itself.
        dataset: The training data. A sample of it tells this job from another one.
        data_name: A name that selects the data, for the same purpose.
        model_source: Where the model was loaded from, for the same purpose.
        max_steps: The step at which the training ends at the latest. It is only reported.
        origin: The stack's own checkpoint, if it starts from one.
        seed: The stack's seed.
        has_start_hooks: Whether code that may change the state runs between `open` and `rewind`. If
            so, a restart keeps a copy of the small tensors until then.
        on_open: Called at the end of `open`.
        on_rewind: Called by `rewind`, to restore what needs the objects that start-up hooks create.
        resplit: Converts a saved rank state in place to another batch split. Returns the epoch's
            finished batches, or None to round.
        loader_change: For a stack whose `settings` do not describe its loader. Given a saved rank
            state, it returns the loader's "batch", "batches" and "num_samples" then and now, or
            None if they are equal.
        inexact: Why the data cannot be reproduced exactly, if the adapter positions it itself.
        mismatch: Returns why a restart has not reproduced that data, or "". It is called after the
            first step.
        continues_imports: Whether the adapter also takes over the data position of `start_from`.
        refuses_other_job: Whether other weights or data stop a launch at once. Otherwise they stop
            it only before a step of an unfinished run.
        discovery: Returns what the search for further state adds to `Adapter.holds`, and what it
            leaves out.
        engines: The libraries that keep shards of their own, by the key of their optimizer.
        stages: The pipeline, if `model` has the modules of its stages instead of the stages.
        kept_batch: How the adapter keeps each step's samples on another number of ranks. Without
            it, such a change causes a warning.
        early_stopping: The stack's rules of early stopping, by name. With them, a launch that has
            more patience continues a finished run. See `Adapter.continues_pause`.
    """

    model: Any
    optimizer: Any
    settings: Mapping[str, Any]
    batches_per_step: int
    scheduler: Any = None
    scaler: Any = None
    wrapper: Any = None
    extras: dict[str, Any] = field(default_factory=dict)
    rank_extras: dict[str, Any] = field(default_factory=dict)
    loader: Any = None
    restores_position: bool = False
    dataset: Any = None
    data_name: str = ""
    model_source: str = ""
    max_steps: int | None = None
    origin: Origin | None = None
    seed: int | None = None
    has_start_hooks: bool = True
    on_open: Callable[[], None] = do_nothing
    on_rewind: Callable[[], None] = do_nothing
    resplit: Callable[[dict[str, Any], SplitChange], int | None] | None = None
    loader_change: Callable[[Mapping[str, Any]], SplitChange | None] | None = None
    inexact: str = ""
    mismatch: Callable[[], str | list[Finding]] = str
    continues_imports: bool = False
    refuses_other_job: bool = True
    discovery: Callable[[], Roots] = Roots
    engines: Mapping[str, Engine] = field(default_factory=dict)
    stages: Stages | None = None
    kept_batch: KeptBatch | None = None
    early_stopping: Mapping[str, Patience] = field(default_factory=dict)


def parts_of(setup: TrainingSetup) -> Parts:
    """Return the objects whose state the run saves."""
    models, stages = unpack_stages(by_key(setup.model, "model"))
    return Parts(
        models=models,
        stages=stages or setup.stages,
        optimizers=by_key(setup.optimizer, "optimizer"),
        schedulers=by_key(setup.scheduler, "scheduler"),
        scaler=setup.scaler,
        extras=setup.extras,
        rank_extras=setup.rank_extras,
        engines=dict(setup.engines),
    )


def by_key(value: Any, what: str) -> dict[str, Any]:
    """Like `keyed_parts`, which does not accept its own result for a single object."""
    if isinstance(value, dict) and value.keys() == {""}:
        return value
    return keyed_parts(value, what)


def recorded_origin(origin: Origin | None) -> dict[str, Any]:
    """Return what the journal says of the origin."""
    if origin is None:
        return {}
    return {
        "source": origin.source,
        "format": origin.format,
        "step": origin.step,
        "root": "",
        "taken": ["by the Trainer itself"],
    }
