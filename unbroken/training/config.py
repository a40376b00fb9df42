"""Parse and validate the options of a run.

Precedence: explicit argument, UNBROKEN_* environment variable, unbroken.toml, default. `RunConfig`
declares the options and holds their parsed values. `Options` gives type checkers and `help()` their
types as passed.
"""

from __future__ import annotations

import contextlib
import math
import os
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Literal, TypedDict

from msgspec import Struct
from msgspec.structs import replace

from unbroken.checkpoint.importing.spec import StartFrom, check_start_from
from unbroken.core.errors import MissingExtra
from unbroken.core.journal.records import MAIN_LINEAGE, Best, Keep
from unbroken.core.launch.replay import Replay, replay_in_force
from unbroken.core.launch.trial import Trial, trial_in_force
from unbroken.core.limits import (
    COLLECTIVE_TIMEOUT_S,
    EVAL_TIMEOUT_S,
    KEEP_NEWEST,
    MAX_CHECKS_BACK,
    MAX_DOUBT_STEPS,
    MAX_THREADS,
    MAX_UNITS,
    MIN_HANG_TIMEOUT_S,
)
from unbroken.core.options.intervals import Interval, to_interval, to_interval_or_both, to_steps
from unbroken.core.options.permissions import (
    Permissions,
    check_permissions,
    parse_permissions,
)
from unbroken.core.options.settings import (
    Found,
    Table,
    boolean,
    choice,
    find_file,
    gather,
    in_force,
    number,
    one_of,
    option,
    read_file,
    settings_of,
    strange_variables,
    unknown_variables_warning,
    whole,
)
from unbroken.core.options.values import as_choice
from unbroken.core.order.streams import check_seed
from unbroken.core.ports import environment, whole_environment
from unbroken.launch_options import LAUNCH
from unbroken.loggers.choose import JSON_LINES, LogTo, Target, targets
from unbroken.planner.tuning import AutoInterval
from unbroken.state.discovery.selected import Variables, parse_variables
from unbroken.store.commits import retention
from unbroken.store.paths import check_lineage
from unbroken.store.tiers.choose import check_place, place_of, shown
from unbroken.training.anomalies import Anomalies, parse_anomalies, sets_watch
from unbroken.worker.attach.trainings import current_training

Resume = Literal["auto", "must", "never"]
Reduce = Literal["ordered", "ring"]


class Options(TypedDict, total=False):
    """Keyword options of `Run` and the framework integrations.

    A duration is a string such as "30s", "1h30m" or "7d", or a `timedelta`. A step count is a
    string such as "1000 steps", or a number if the option takes no duration. `units`, `seed`,
    `threads` and `reduce` are fixed when the run is created.

    Attributes:
        total_steps: Stop after this many steps. Default: when the data ends.
        units: Micro-batches per step. Default: the smallest power of two that is at least the world
            size and divides the global batch.
        seed: Seed of the random streams inside micro-batches. Default: the data's seed.
        threads: Intra-op threads per rank. Default: 1 on CPU.
        reduce: "ordered" (default) sums gradients to the same bits at any world size. "ring" sums
            them as a plain DDP loop does.
        keep: Number of recent checkpoints to keep, in addition to milestones. Default: 3, and
            hourly and daily ones while there is room.
        keep_every: Also keep the first checkpoint at or after each multiple of this step count.
        keep_hours: Also keep one checkpoint per hour for this many hours.
        keep_best: Also keep the best checkpoints by a metric passed to `run.log`: "val_loss" or
            "accuracy max 3".
        snapshot_every: How often to take a snapshot that stays in memory, so that a failed worker
            loses less work than `lose_at_most`: "5 steps", or "off". Default: "auto", as often as
            1% of the training time pays for.
        rescue: After a failure, save the last finished step from the ranks that still hold it.
            Default: True.
        milestone_every: Step count between milestones, which are never removed. Default: none.
        full_every: Store lossless deltas, with a full checkpoint at least this often ("1000 steps"
            or "6h"), counted across restarts. Default: every checkpoint is full, although unchanged
            data is stored only once.
        peer_mb_per_s: Rate limit for copying each node's snapshots into another node's memory.
            Default: none. 0 turns the copies off.
        scrub_every: Duration between background verifications of the stored checkpoints. Default:
            never.
        copy_to: Second location ("s3://bucket/run", "file:///other/disk/run") that checkpoints are
            copied to in the background. A run resumes from it if it is ahead of the folder.
        copy_every: Duration or step count between copies. Default: every checkpoint, as long as
            copying keeps up.
        copy_keep: Number of recent copies to keep, in addition to milestones.
        archive: "exact" removes each old milestone from the folder once it is verified in
            `copy_to`. "int7", "int8" or "fp8" also quantises it there. Default: "off".
        collective_timeout: How long a rank waits for the others in a collective. Default: "10m", or
            the timeout of the script's own process groups if that is longer.
        hang_timeout: How long a rank may stall before all ranks are restarted. "auto" (default)
            uses 5 times the median and spread of recent steps, and at least 30 s. A rank that is
            busy, evaluates, compiles or saves gets longer. Detection is off with None, in a
            notebook and under a debugger.
        log_to: Metric sinks: "jsonl" (default, metrics.jsonl in the run folder), "jsonl:FILE",
            "tensorboard:DIR", "wandb:PROJECT", "mlflow:URI", "swanlab:PROJECT", an
            `unbroken.loggers.Sink`, a list of these, or None.
        if_unprotected: What to do while snapshots cannot be saved: "continue" (default) with a
            warning, or "stop" with `GaveUp`.
        if_changed: What a launch does if its settings, initial weights or data show that the run is
            another experiment's: "stop" (default) with `Refused`, or "continue". Each refusal also
            names a word that lifts only itself. Separate several with commas.
        variables: Outside `Run`, further variables to save, and after a "-" those to leave to the
            script: "trainer.pool,-monitor".
        lineage: Branch to train, created by `unbroken branch`. Default: "main".
        anomalies: How to handle NaN and loss spikes. See `unbroken.Anomalies`.
        skip_bad_steps: Leave out up to this many steps that fail in the same way again after a
            restart, or make the loss or the state non-finite. Default: 0.
        start_from: Initial state of a new run: another tool's checkpoint, or DIR@STEP. Pass
            `{"source": ..., "take": ["model"]}` to load only some parts.
        batch_scaling: On another number of ranks, "keep" the global batch (default, exact), or
            scale it and the learning rate by the "linear" or "sqrt" rule. `Run` fixes it when
            the run is created. Outside `Run`, "per_rank" keeps each rank's batch and the rate.
        grad_norm: How `run.step` computes the norm for clipping. "torch" has the bits of
            `clip_grad_norm_`, but must gather sharded gradients. "sharded" gathers none, and is the
            default for a sharded model. Fixed when the run is created.
        verify: Checks for silent data corruption. "replicas" (default) compares the replicas at
            each snapshot. A share such as "2%" also recomputes that many units under `Run`, and the
            heavy operators of that many steps in other loops. "off" does neither.
        steer: Adapt the snapshot interval and the `verify` budget to the failure rate and to health
            risks.
        allow_lossy: Allow a quantised checkpoint in `start_from`, or for resuming when no newer
            exact one is usable. The certificate then marks the run as inexact.
    """

    total_steps: int | None
    units: int | None
    seed: int | None
    threads: int | None
    keep: int
    keep_every: int | str | None
    keep_hours: int | None
    keep_best: str | None
    snapshot_every: int | str | None
    rescue: bool
    milestone_every: int | str | None
    peer_mb_per_s: int | None
    scrub_every: str | timedelta | None
    full_every: str | timedelta | None
    copy_to: str | None
    copy_every: str | timedelta | None
    copy_keep: int
    archive: Literal["off", "exact", "int7", "int8", "fp8"]
    reduce: Reduce
    collective_timeout: str | timedelta
    hang_timeout: str | timedelta | None
    log_to: LogTo
    if_unprotected: Literal["continue", "stop"]
    if_changed: str
    variables: str | list[str]
    lineage: str
    anomalies: Anomalies | Literal["skip", "stop", "ignore"]
    skip_bad_steps: int
    start_from: str | os.PathLike[str] | dict[str, Any] | None
    allow_lossy: bool
    verify: str
    steer: bool
    batch_scaling: Literal["keep", "linear", "sqrt", "per_rank"]
    grad_norm: Literal["torch", "sharded"] | None


def _scrub_seconds(text: Any) -> float:
    with contextlib.suppress(ValueError):
        if (seconds := to_interval(text).seconds) is not None and seconds >= 1:
            return seconds
    raise ValueError('give a time of at least 1 s, such as "24h"')


def _collective_seconds(text: Any) -> float:
    with contextlib.suppress(ValueError):
        # Above the agent's time-outs (I12).
        if (seconds := to_interval(text).seconds) is not None and 300 <= seconds <= EVAL_TIMEOUT_S:
            return seconds
    raise ValueError('give a time from 5 minutes to 24 hours, such as "2h"')


def _hang_timeout(text: Any) -> float | Literal["auto"] | None:
    text = as_choice(text)
    if text in (None, "none", "off"):
        return None
    if text == "auto":
        return "auto"
    with contextlib.suppress(ValueError):
        interval = to_interval(text)
        if interval.seconds is not None and interval.seconds >= MIN_HANG_TIMEOUT_S:
            return interval.seconds
    raise ValueError(
        f'give "auto", a time of at least {MIN_HANG_TIMEOUT_S:g} s such as "600s", or None'
    )


def _anomalies(value: Any) -> Anomalies:
    if isinstance(value, Anomalies):
        return value
    if isinstance(value, dict) or (isinstance(value, str) and "=" in value):
        return parse_anomalies(value)
    value = as_choice(value)
    if value not in ("skip", "stop", "ignore"):
        raise ValueError(
            'give unbroken.Anomalies(...), or "skip", "stop" or "ignore" for non-finite numbers, '
            'or rules such as "watch=warn"'
        )
    return Anomalies(nan=value)


def _snapshot_every(value: Any) -> int | Literal["off"] | None:
    if (word := as_choice(value)) in ("auto", "off"):
        return None if word == "auto" else "off"
    with contextlib.suppress(ValueError):
        return to_steps(value)
    raise ValueError('give a number of steps, such as "5 steps", "auto" or "off"')


def _verify(value: Any) -> float | None:
    value = as_choice(value)
    if value in ("off", "replicas"):
        return None if value == "off" else 0.0
    with contextlib.suppress(ValueError):
        if isinstance(value, str) and value.endswith("%") and 0.01 <= float(value[:-1]) <= 100:
            return float(value[:-1]) / 100
    raise ValueError(
        'give "replicas", "off", or the share of units to recompute, from "0.01%" to "100%"'
    )


def _sinks(text: str) -> list[str] | None:
    return None if as_choice(text) in ("", "none") else [part.strip() for part in text.split(",")]


def _lose_at_most(value: Any) -> Interval:
    return (
        AutoInterval(seconds=1.0)
        if isinstance(value, str) and value.strip().lower() == "auto"
        else to_interval(value)
    )


@dataclass(frozen=True, kw_only=True)
class RunConfig:
    """The validated options of a run. To add one, add a field here and a key to `Options`."""

    interval: Interval = option(
        "60s",
        _lose_at_most,
        'How much work a failure may lose. Sets the interval between checkpoints; "auto" tunes it '
        "while training. If unset, it is from 60 s to 30 minutes, by the size of the state and the "
        "speed of the storage.",
        name="lose_at_most",
    )
    resume: Resume = option(
        "auto",
        choice("auto", "must", "never"),
        '"auto" resumes if it can and otherwise starts a new run, "must" requires a checkpoint, '
        '"never" refuses an existing run. A restart by a launcher implies "must".',
    )

    reduce: Reduce = option(
        "ordered",
        lambda value: one_of(
            value, {"ordered": "bit-identical at any world size", "ring": "plain DDP loop"}
        ),
        "How gradients are summed. Fixed when the run is created.",
    )
    total_steps: int | None = option(
        None, whole, "Stop after this many steps. Default: when the data ends.", from_text=number
    )
    units: int | None = option(
        None,
        lambda value: whole(value, at_most=MAX_UNITS, what=" micro-batches make a step"),
        "Micro-batches per step, fixed when the run is created. Default: the smallest power of "
        "two that is at least the world size and divides the global batch.",
        from_text=number,
    )
    seed: int | None = option(
        None,
        check_seed,
        "Seed of the random streams inside micro-batches, fixed when the run is created. Default: "
        "the data's seed.",
        from_text=number,
    )
    threads: int | None = option(
        None,
        lambda value: whole(value, at_most=MAX_THREADS, what=" per rank"),
        "Intra-op threads per rank, fixed when the run is created. Default: 1 on CPU.",
        from_text=number,
    )

    keep: int = option(
        KEEP_NEWEST,
        retention.newest,
        "Number of recent checkpoints to keep, in addition to milestones. Unless it is set, hourly "
        "and daily ones are kept too, while there is room.",
        from_text=number,
    )
    keep_every: int | None = option(
        None,
        to_steps,
        "Also keep the first checkpoint at or after each multiple of this many steps.",
    )
    keep_hours: int | None = option(
        None,
        retention.hours,
        "Also keep the last checkpoint of each hour (UTC), for this many of the latest hours that "
        "have one.",
        from_text=number,
    )
    keep_best: Best | None = option(
        None,
        retention.best,
        "Also keep the best checkpoints by this metric. Steps that did not log it are not "
        "considered.",
    )

    snapshot_every: int | Literal["off"] | None = option(
        None,
        _snapshot_every,
        'Steps between snapshots that stay in memory, or "off". Default: "auto", as often as 1% '
        "of the training time pays for.",
    )
    rescue: bool = option(
        True,
        boolean,
        "After a failure, save the last finished step from the ranks that still hold it.",
    )
    # This takes no duration, which would select other steps on each rank and in a replay.
    milestone_every: int | None = option(
        None,
        to_steps,
        "Save a milestone at each multiple of this many steps. Milestones are never removed.",
    )
    full_every: Interval | None = option(
        None,
        to_interval_or_both,
        "Store lossless deltas, with a full checkpoint at least this often and at each milestone. "
        "Default: all are full.",
    )
    peer_mb_per_s: int | None = option(
        None,
        lambda value: whole(value, 0, 10**9),
        "A rate limit for copying each node's snapshots into another node's memory. 0 turns the "
        "copies off. Default: no limit.",
        from_text=number,
    )
    scrub_every: float | None = option(
        None,
        _scrub_seconds,
        "How often the agent verifies all stored checkpoints, at up to 32 MiB/s, and warns of "
        "damage. Default: never. Loading always verifies.",
    )

    copy_to: str | None = option(
        None,
        check_place,
        "Second location that checkpoints are copied to in the background. A run resumes from it "
        "if it is ahead of the folder. Credentials come from the environment, never from the URL.",
        shown=shown,
    )
    copy_every: Interval | None = option(
        None,
        to_interval,
        "Interval between copies. Default: every checkpoint; when copying falls behind, it skips "
        "to the newest.",
    )
    copy_keep: int = option(
        KEEP_NEWEST,
        whole,
        "Number of recent copies to keep, in addition to milestones.",
        from_text=number,
    )
    archive: str = option(
        "off",
        choice("off", "exact", "int7", "int8", "fp8"),
        "Keep old milestones only in copy_to: exact, or with weights that are quantised to this.",
    )

    collective_timeout: float = option(
        f"{COLLECTIVE_TIMEOUT_S:g}s",
        _collective_seconds,
        "How long a rank waits for the others in a collective. If unset, it is at least the "
        "timeout of the script's own process groups.",
    )
    hang_timeout: float | Literal["auto"] | None = option(
        "auto",
        _hang_timeout,
        'How long a rank may stall within a step before all ranks are restarted. "auto" derives '
        "it from step times; None "
        "turns detection off.",
    )
    log_to: tuple[Target, ...] = option(
        JSON_LINES,
        targets,
        "Where metrics are sent. In the environment variable, separate sinks with commas or write "
        "none.",
        from_text=_sinks,
    )
    if_unprotected: Literal["continue", "stop"] = option(
        "continue",
        choice("continue", "stop"),
        "Whether training continues, with a warning, while its snapshots cannot be saved.",
    )
    if_changed: str = option(
        "stop",
        check_permissions,
        "Which refusals of a changed launch are lifted: none, all, or those with these words.",
    )
    variables: Variables = option(
        "",
        parse_variables,
        'Outside Run, further variables to save, and after a "-" those to leave to the script.',
    )
    anomalies: Anomalies = option(
        "skip",
        _anomalies,
        "How to handle NaN, spikes and divergence: the rules of `unbroken.Anomalies`, such as "
        '"divergence=rollback".',
    )
    skip_bad_steps: int = option(
        0,
        lambda value: whole(value, 0, 10_000),
        "Steps that may be left out because they fail again after a restart.",
        from_text=number,
    )

    lineage: str = option(
        MAIN_LINEAGE, check_lineage, "Branch to train, created by `unbroken branch`."
    )
    start_from: StartFrom | None = option(
        None,
        check_start_from,
        "Checkpoint that initialises a new run. An existing run resumes from its own checkpoints "
        "and reports that.",
    )
    batch_scaling: Literal["keep", "linear", "sqrt", "per_rank"] = option(
        "keep",
        choice("keep", "linear", "sqrt", "per_rank"),
        "On another number of ranks, keep the global batch or each rank's, or scale it with a "
        "learning-rate rule.",
    )
    grad_norm: Literal["torch", "sharded"] | None = option(
        None,
        lambda value: one_of(
            value, {"torch": "the bits of clip_grad_norm_", "sharded": "gathers no gradients"}
        ),
        'How the norm for clipping is computed. Fixed at creation. Default: "sharded" for a '
        'sharded model, otherwise "torch".',
    )
    verify: float | None = option(
        "replicas",
        _verify,
        "Checks for silent data corruption. Replicas are compared at each snapshot; a share of "
        "the work is also recomputed.",
    )
    """The share of units to recompute, or None if replicas are not compared either."""
    steer: bool = option(
        False,
        boolean,
        "Adapt the snapshot interval and the verify budget to the failure rate and to health "
        "risks. Also `unbroken run --steer`.",
    )
    allow_lossy: bool = option(
        False,
        boolean,
        "Allow a quantised checkpoint in start_from, or for resuming when no newer exact one is "
        "usable. The certificate records it.",
    )

    # The remaining fields are not options. `configure` derives them.
    is_paced: bool = field(default=False, compare=False)
    """`lose_at_most` is unset, so the size and the speed of the storage set the interval, and
    training never waits for a write.
    """
    keeps_history: bool = field(default=False, compare=False)
    """`keep` is unset, so hourly and daily checkpoints stay while there is room."""
    is_watch_set: bool = field(default=False, compare=False)
    """The user has chosen `anomalies.watch`."""
    is_collective_timeout_set: bool = field(default=False, compare=False)
    """The user has chosen `collective_timeout`, so it applies even if the job's own is longer."""
    replay: Replay | None = None
    trial: Trial | None = None
    origins: tuple[str, ...] = field(default=(), compare=False)
    """Options set outside the script, such as "keep=5 from UNBROKEN_KEEP"."""

    @property
    def is_rehearsal(self) -> bool:
        """The steps are only computed again, for `unbroken check` or `unbroken materialize`."""
        return self.trial is not None or self.replay is not None

    @property
    def rules(self) -> Keep:
        """The retention rules."""
        return Keep(
            newest=self.keep,
            every_steps=self.keep_every,
            hours=self.keep_hours or 0,
            best=self.keep_best,
            reach_back=max(self.anomalies.reach_back, self._unverified_steps()),
            history=self.keeps_history,
        )

    def _unverified_steps(self) -> int:
        """Return how many steps a rollback may go back after `verify` has found a corruption.

        An external loop always has `reduce == "ring"`. It checks one step per period, and may go
        back over several checks and the steps in which it has collected evidence.
        """
        if not self.verify:
            return 0
        period = math.ceil(1 / self.verify)
        return (
            MAX_CHECKS_BACK * period + MAX_DOUBT_STEPS + 1 if self.reduce == "ring" else 2 * period
        )

    @property
    def permissions(self) -> Permissions:
        """What `if_changed` allows."""
        return parse_permissions(self.if_changed)

    @property
    def copies_to(self) -> str | None:
        """The URL of this lineage's backup."""
        return None if self.copy_to is None else place_of(self.copy_to, self.lineage)

    def is_milestone(self, step: int) -> bool:
        """Return whether `milestone_every` selects this step."""
        return self.milestone_every is not None and step > 0 and step % self.milestone_every == 0


RUN = Table("run", settings_of(RunConfig))


def configure(
    lose_at_most: str | timedelta | None, resume: str | None, options: Options
) -> RunConfig:
    """Merge arguments, environment and settings file.

    None means unset. Errors name the argument, the variable or file:line.
    """
    explicit = {
        name: value
        for name, value in (("lose_at_most", lose_at_most), ("resume", resume))
        if value is not None
    }
    found = in_force(RUN, explicit | dict(options))
    values = (
        {name: one.value for name, one in found.items()}
        | _of_replay(replay_in_force())
        | _of_trial(trial_in_force())
    )
    is_rehearsal = "replay" in values or "trial" in values
    if is_rehearsal:
        values |= {"log_to": (), "snapshot_every": "off", "steer": False}
    values["is_paced"] = found["lose_at_most"].origin == "default" and not is_rehearsal
    values["keeps_history"] = found["keep"].origin == "default" and not is_rehearsal
    values["is_collective_timeout_set"] = found["collective_timeout"].origin != "default"
    values["is_watch_set"] = sets_watch(found["anomalies"].given)
    return _config(values, tuple(_describe_origin(one) for one in found.values() if one.is_foreign))


def _of_replay(replay: Replay | None) -> dict[str, Any]:
    """Return the overrides for a replay: stop at its step, and write to its lineage."""
    if replay is None:
        return {}
    ends = {
        "total_steps": replay.step,
        "milestone_every": replay.step,
        "keep": 1,
    }
    return {"replay": replay, "lineage": replay.lineage, "resume": "must", **ends}


def _of_trial(trial: Trial | None) -> dict[str, Any]:
    """Return the overrides for `unbroken check`: write nowhere but in the scratch folder, and save
    only the trial's steps.
    """
    if trial is None:
        return {}
    private = {
        "lineage": MAIN_LINEAGE,
        "resume": "auto",
        "copy_to": None,
        "archive": "off",
        "keep": 100,  # a removal would race with the copies of the folder
    }
    steps = 10**9 if trial.is_open_ended else trial.last_step
    return {"trial": trial, "lose_at_most": Interval(steps=steps), **private}


def _config(values: dict[str, Any], origins: tuple[str, ...] = ()) -> RunConfig:
    if values["archive"] != "off" and values["copy_to"] is None:
        raise ValueError(f"archive={values['archive']!r} needs a place: set copy_to as well")
    if (training := current_training()) is not None and training.is_in_numbered_folder:
        values["copy_to"] = training.attachment.copy_of(training.number, values["copy_to"])
    if values["start_from"] is not None:
        values["start_from"] = replace(values["start_from"], allow_lossy=values["allow_lossy"])
    return RunConfig(interval=values.pop("lose_at_most"), origins=origins, **values)


def _describe_origin(found: Found) -> str:
    return f"{found.setting.name}={found.given} from {found.origin}"


def require_valid_options() -> None:
    """Raise ValueError for a wrong variable or key, which a worker would find only after set-up."""
    with contextlib.suppress(MissingExtra):  # the command may use another interpreter
        configure(None, None, Options())


def startup_variables_warning() -> str:
    """Return the start-up warning about unknown UNBROKEN_* variables, or ""."""
    # Under our launcher, the launcher has already given this warning.
    return (
        ""
        if environment("UNBROKEN_LAUNCH_FILE")
        else unknown_variables_warning(whole_environment(), RUN, LAUNCH)
    )


class InForce(Struct, frozen=True, kw_only=True):
    """An option's effective value outside any script. `value` is as written, or None if unset."""

    section: str
    name: str
    value: Any
    origin: str
    variable: str
    help: str


class OptionsInForce(Struct, frozen=True, kw_only=True):
    """The output of `unbroken doctor --config`.

    `strange_variables` lists unknown UNBROKEN_* variables, each with the closest known name.
    """

    file: str | None
    options: tuple[InForce, ...]
    strange_variables: dict[str, str]


def options_in_force(environment: dict[str, str]) -> OptionsInForce:
    """Return the options of runs and of the launcher, as a script that passes none would get them.

    Raises ValueError if an option is wrong.
    """
    tables, file = (RUN, LAUNCH), read_file(find_file())
    rows = [
        (table.section, found) for table in tables for found in gather(table, {}, file).values()
    ]
    return OptionsInForce(
        file=file.path if file is not None else None,
        options=tuple(
            InForce(
                section=section,
                name=found.setting.name,
                value=found.setting.shown(found.given)
                if found.given and found.setting.is_secret
                else found.given,
                origin=found.origin,
                variable=found.setting.variable,
                help=found.setting.help,
            )
            for section, found in rows
        ),
        strange_variables=strange_variables(environment, *tables),
    )


def peer_bytes_per_s(peer_mb_per_s: int | None) -> float:
    """Return `Rules.peer_bytes_per_s` for the option.

    JSON has no infinity, so no limit is a rate that no network reaches.
    """
    return 1e15 if peer_mb_per_s is None else peer_mb_per_s * 1e6
