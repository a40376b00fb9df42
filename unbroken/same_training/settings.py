"""Record what each launch of a run has asked for, and find how two launches differ.

Rank 0 appends a `LaunchSettings` to the run folder when it opens the run. At the next launch,
`training/launches/relaunch.py` compares the two, and gives the differences to `rule.py`.
"""

from __future__ import annotations

import contextlib
import math
import re
import sys
from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct, structs

from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.same_training.inputs import (
    DIGEST,
    arguments_by_name,
    has_same_settings,
    inputs_by_name,
    is_same_code,
)
from unbroken.same_training.rule import Difference, Kind
from unbroken.store.tiers.choose import tier_at
from unbroken.worker.attach.trainings import current_training
from unbroken.worker.job_files.current import is_output
from unbroken.worker.record.current import record_of_program
from unbroken.worker.record.inputs import sampled_digest
from unbroken.worker.record.shell_settings import inline_program
from unbroken.worker.record.storage import FOLDER, decoded, encoded

PATH = f"{FOLDER}/settings.jsonl"

BATCH_FACTORS = ("batch", "accumulation")
_FOLLOWS_LENGTH = re.compile(r"^scheduler|warm|epoch|step|iter")
_MAX_CHOSEN_SEED = 1 << 32
"""A seed below this was chosen by the script. An unseeded generator has a larger one."""


class LaunchSettings(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One launch that has opened the run. It is stored: see docs/format.md.

    Attributes:
        launch: Its id, or "" without our launcher.
        step: The step from which it has trained.
        is_accepted: `if_changed` allowed its changes, so later launches are compared with it even
            if it has trained no step.
        arguments, inputs: Its arguments, and the files and variables that it has read, by name.
        has_all_variables: `inputs` names every variable that was read. 0.4.0 has left some out.
        hyperparameters: The settings that a restore leaves to the script.
        restored: The script's values of the settings that a restore replaces.
        seed: The seed of torch's generator.
        start: A digest of the initial weights and all rows of the data, if those could be read.
        sampled_start: A digest of the weights and of some rows, which every launch can compute.
        numbers: The numeric arguments of the script's functions that have begun the training.
        script: A digest of the main script, if no launch record has put it into `inputs`.
    """

    launch: str = ""
    lineage: str = MAIN_LINEAGE
    step: int = 0
    is_accepted: bool = False
    arguments: dict[str, str] = {}
    inputs: dict[str, str] = {}
    has_all_variables: bool = False
    hyperparameters: dict[str, str] = {}
    restored: dict[str, str] = {}
    seed: int | None = None
    start: str = ""
    sampled_start: str = ""
    numbers: dict[str, float] = {}
    script: str = ""


def own_command() -> LaunchSettings:
    """Describe this process's arguments, files and variables."""
    training = current_training()
    if training is not None and training.attachment.is_managed:  # the command is the framework's
        return LaunchSettings()
    record = record_of_program()
    # `multiprocessing` gives a new interpreter its parent's `argv` only later.
    has_arguments = record is not None and not record.process.is_helper
    if record is None:
        inputs = {name: DIGEST + version for name, version in inline_program().items()}
    else:
        inputs = record.call(inputs_by_name, record, is_output) or {}
    return LaunchSettings(
        arguments=arguments_by_name(
            record.process.arguments if record is not None and has_arguments else sys.argv[1:]
        ),
        inputs=inputs,
        has_all_variables=record is not None,
        script="" if record else sampled_digest(getattr(sys.modules["__main__"], "__file__", "")),
    )


def read_launches(directory: str) -> list[LaunchSettings]:
    """Return a run's launches, oldest first. Releases up to 0.3.0 have recorded none."""
    with contextlib.suppress(OSError, UnbrokenError):
        return list(decoded(tier_at(directory).read(PATH), LaunchSettings))
    return []


def add_launch(directory: str, earlier: Sequence[LaunchSettings], now: LaunchSettings) -> None:
    """Record a launch, unless the last entry says the same. The run works without the record."""
    if earlier and earlier[-1].step <= now.step:
        last = earlier[-1]
        starts = {"start": now.start, "sampled_start": now.sampled_start}
        if structs.replace(last, step=now.step, seed=now.seed, **starts) == now:
            return
    with contextlib.suppress(OSError, UnbrokenError, UnicodeError):
        tier_at(directory).append(PATH, encoded([now]))


def trained_by(
    launches: Sequence[LaunchSettings], lineage: str, step: int
) -> LaunchSettings | None:
    """Return the launch that has trained this step: the last one that began before it.

    A later launch counts too if it `is_accepted`. A branch falls back on the launches of `main`.
    """
    before = [one for one in launches if one.step < max(step, 1) or one.is_accepted]
    own = [one for one in before if one.lineage == lineage]
    inherited = [one for one in before if one.lineage == MAIN_LINEAGE]
    return next(reversed(own or inherited), None)


def command_differences(
    before: LaunchSettings, now: LaunchSettings, *, may_evaluate: bool = False
) -> list[Difference]:
    """Compare the arguments, and the files and variables that both launches have read.

    Args:
        may_evaluate: The script may open its run for another purpose than training. A flag, a path
            or an edit may select that, so only a number that has changed is certain.
    """
    changes = [
        (name, before.arguments.get(name), now.arguments.get(name))
        for name in before.arguments | now.arguments
        if before.arguments.get(name) != now.arguments.get(name)
    ]
    changes += [one for one in changed(before.inputs, now.inputs) if not _is_reformatted(*one)]
    differences = []
    for name, old, new in changes:
        is_certain = not may_evaluate or (_is_number(old) and _is_number(new))
        kind = Kind.COMMAND if is_certain else Kind.DOUBTFUL
        differences.append(Difference(kind, _describe(name, old, new)))
    return differences


def other_program(before: LaunchSettings, now: LaunchSettings) -> list[Difference]:
    """Find code that runs in place of the earlier launch's, and another seed.

    Used only for a run that has come from another folder's copy. In the run's own folder, a job may
    rename its script.
    """
    old, new = (
        {version: name for name, version in one.inputs.items() if name.endswith(".py")}
        for one in (before, now)
    )
    added = [name for version, name in new.items() if version not in old]
    differences = []
    if old.keys() - new.keys():
        differences += [
            Difference(Kind.COMMAND, f"{name} is new")
            for name in added
            if name not in before.inputs
        ]
    return differences + other_seed(before, now)


def other_work(before: LaunchSettings, now: LaunchSettings) -> list[Difference]:
    """Compare the numbers with which the script's training function was called.

    A queue or a database may supply them to an unchanged command. The tolerance allows for numbers
    that nondeterministic kernels have computed.
    """
    return [
        Difference(Kind.WORK, f"{name}={number:g} (was {before.numbers[name]:g})")
        for name, number in now.numbers.items()
        if not math.isclose(before.numbers.get(name, number), number, rel_tol=1e-3)
    ]


def other_seed(before: LaunchSettings, now: LaunchSettings) -> list[Difference]:
    """Compare the seeds of torch's generator, if both scripts have chosen one."""
    is_chosen = now.seed is not None and max(now.seed, before.seed or 0) < _MAX_CHOSEN_SEED
    if not is_chosen or now.seed == before.seed:
        return []
    return [Difference(Kind.HYPERPARAMETER, f"the seed {now.seed} (was {before.seed})", "ignored")]


def has_other_start(before: LaunchSettings, now: LaunchSettings) -> bool:
    """Compare the initial weights and the data, as far as both launches have read them."""
    pairs = ((before.start, now.start), (before.sampled_start, now.sampled_start))
    return any(old and new and old != new for old, new in pairs)


def changed(before: Mapping[str, str], now: Mapping[str, str]) -> Iterator[tuple[str, str, str]]:
    """Yield the name, the old value and the new one of each setting that both have."""
    for name, value in now.items():
        if before.get(name, value) != value:
            yield name, before[name], value


def kind_of(setting: str) -> Kind:
    """Return the kind of a changed setting.

    A setting such as the warm-up may follow from the number of steps, so it counts for less.
    """
    return Kind.COMMAND if _FOLLOWS_LENGTH.search(setting) else Kind.HYPERPARAMETER


def only_split(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return the names of the micro-batch and the accumulation, if their product is unchanged."""
    names = [name for name in now if name.partition(" on ")[0] in BATCH_FACTORS and name in before]
    values = [(before[name], now[name]) for name in names]
    if not all(old.isdigit() and new.isdigit() for old, new in values):
        return []
    is_kept = math.prod(int(old) for old, _ in values) == math.prod(int(new) for _, new in values)
    return names if is_kept else []


def _is_reformatted(name: str, before: str, now: str) -> bool:
    if has_same_settings(before, now):
        return True
    record = record_of_program()
    if record is None or not name.endswith(".py"):
        return False
    return bool(record.call(is_same_code, record, before, now))


def _is_number(value: str | None) -> bool:
    return value is not None and not value.startswith(DIGEST) and any(map(str.isdigit, value))


def _describe(name: str, before: str | None, now: str | None) -> str:
    if now is None:
        return f"{name} is no longer given"
    shown = name if now.startswith(DIGEST) else f"{name} {now}".rstrip()
    if before is None:
        return f"{shown} is new"
    if before.startswith(DIGEST) or now.startswith(DIGEST) or not (before and now):
        return f"{name} has changed"
    return f"{shown} (was {before})"
