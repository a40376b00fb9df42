"""`unbroken materialize`: recompute the checkpoint of a step that is not stored, and verify it
against the run's journal.

Training is deterministic, so the user's script can replay from the nearest earlier checkpoint. The
replay writes to a branch and never modifies the run's lineage. The journal is validated first, each
replayed step is compared with it before anything is kept (`training/run_loop/replay.py`), and both
journals are compared again at the end.
"""

from __future__ import annotations

import os
import signal
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Literal

import msgspec
from msgspec import Struct

from unbroken.checkpoint import reader
from unbroken.checkpoint.branch import check_name, make_branch
from unbroken.checkpoint.certificate.replay import Proof, prove, recorded
from unbroken.cluster import check, start
from unbroken.core.errors import Damaged, NoCheckpoint, Refused
from unbroken.core.journal.records import MAIN_LINEAGE, CommitEntry
from unbroken.core.launch.replay import REPLAY, Parted, Replay
from unbroken.core.ports import SystemClock, SystemNonces, temporary_environment
from unbroken.store.commits.lineages import is_begun
from unbroken.store.logs.log import Log, branch_of, reach, replay_of
from unbroken.store.paths import check_lineage
from unbroken.store.repository import Repository, naming
from unbroken.store.tiers.disk import DiskTier, local_path

if TYPE_CHECKING:
    from unbroken.cluster.outcome import Outcome

MAX_REPORT_BYTES = 1 << 20


class Materialized(Struct, frozen=True, kw_only=True):
    """The result of recomputing `step` from `base` in `lineage`.

    Attributes:
        outcome: "stored" (the run has the checkpoint), "made" (recomputed, see `proof`), "there"
            (recomputed earlier and verified again), "parted" (diverged, see `parted`) or
            "unfinished" (the script ended early, see `reason`).
        differences: Changes in the environment.
        exit_code: Exit code of the command.
    """

    outcome: Literal["stored", "made", "there", "parted", "unfinished"]
    lineage: str
    step: int
    base: int
    root: str = ""
    exit_code: int = 0
    proof: Proof | None = None
    parted: Parted | None = None
    differences: list[str] = []
    reason: str = ""


def materialize(
    directory: str | os.PathLike[str],
    step: int,
    script: Sequence[str],
    say: Callable[[str], None],
    *,
    lineage: str = MAIN_LINEAGE,
    name: str | None = None,
    num_ranks: int | None = None,
) -> Materialized:
    """Recompute and verify the checkpoint of `step` in the branch `name` (default: "replay-STEP").

    `script` is the training script with its arguments, as for `unbroken run`. `num_ranks` defaults
    to the base checkpoint's world size. Calling again resumes an interrupted replay. Signal
    handlers are replaced while the script runs.

    Raises:
        NoCheckpoint: No earlier checkpoint is stored, or the step is after the newest one.
        Damaged: The journal of the steps is damaged.
        Refused: Nothing is recorded to compare with, or `name` is in use.
    """
    tier = DiskTier(local_path(directory))
    with naming(tier.root):
        source = Repository.open(tier, check_lineage(lineage))
        _require_steps(source, tier.root)
        name = name or (f"replay-{step}" if lineage == MAIN_LINEAGE else f"{lineage}.replay-{step}")
        check_name(name)
        stored = next((commit for commit in source.visible() if commit.step == step), None)
        if stored is not None:
            return Materialized(
                outcome="stored", lineage=lineage, step=step, base=step, root=stored.state_root
            )
        base = _begun(source, name, step)
        there = None if base is None else _commit(tier, name, step)
        if base is not None and there is not None:
            return _judged(source, Repository.open(tier, name), base[0], there, "there")
        if not script:
            raise ValueError("give the training script of the run after --, such as -- train.py")
        check(["--standalone", *script])
        if base is None:
            base = _begin(source, tier, name, step)
        else:
            _require_record(source, base[0], step)
    say(f"recomputing step {step} of {lineage} from step {base[0]}, as lineage {name}")
    world_size = next(
        (g.world_size for g in source.log.state.generations if g.number == base[1]), 1
    )
    outcome, report = _run(
        Replay(directory=tier.root, source=lineage, lineage=name, step=step, report=""),
        script,
        num_ranks or world_size,
        say,
    )
    if report is not None:
        differences = [f"now, {text}" for text in report.differences]
        return Materialized(
            outcome="parted",
            lineage=name,
            step=step,
            base=base[0],
            exit_code=1,
            parted=report,
            differences=differences,
            reason=str(report),
        )
    made = _commit(tier, name, step)
    if made is None:
        reason, code = _why(outcome, step)
        return Materialized(
            outcome="unfinished",
            lineage=name,
            step=step,
            base=base[0],
            exit_code=code,
            reason=reason,
        )
    source.refresh()
    return _judged(source, Repository.open(tier, name), base[0], made, "made")


def _require_steps(source: Repository, root: str) -> None:
    if "units" not in source.facts.options:
        raise Refused(
            f"{root} holds checkpoints of a Store, which cannot be recomputed: only a Run records "
            "its steps"
        )


def _begun(source: Repository, name: str, step: int) -> tuple[int, int] | None:
    """Return the base (step, generation) of an earlier attempt, or None.

    Raise Refused if the lineage has another purpose.
    """
    state = Log.open(source.tier, name).state
    branch = branch_of(state)
    if not is_begun(state):
        return None
    if branch is None or branch.parent != source.lineage or replay_of(state) != step:
        raise Refused(
            f"lineage {name!r} exists and is not a replay of step {step} of {source.lineage}: "
            "choose another name with --as"
        )
    if reach(source.log.state).get(branch.generation, -1) < branch.step:
        raise Refused(
            f"lineage {name!r} starts at a step of {source.lineage} that has since been rolled "
            "back: choose another name with --as"
        )
    return branch.step, branch.generation


def _begin(source: Repository, tier: DiskTier, name: str, step: int) -> tuple[int, int]:
    """Branch from the nearest intact checkpoint before the step, and return its
    (step, generation).
    """
    commits = source.visible()
    if not commits or step > commits[-1].step:
        newest = (
            f"beyond step {commits[-1].step}, the newest checkpoint"
            if commits
            else "not covered by any checkpoint"
        )
        raise NoCheckpoint(
            f"step {step} cannot be recomputed: it is {newest}, so nothing has certified it"
        )
    problems = []
    for base in reversed([commit for commit in commits if commit.step < step]):
        try:
            reader.checked_manifests(source, base)
        except Damaged as damaged:
            problems.append(str(damaged))
            continue
        _require_record(source, base.step, step)
        made = make_branch(
            source,
            tier,
            base.step,
            name,
            {},
            clock=SystemClock(),
            nonces=SystemNonces(),
            replay=step,
        )
        return made.step, made.generation
    first, passed = commits[0].step, "".join(f"\n  passed over: {text}" for text in problems)
    branch = branch_of(source.log.state)
    hint = (
        f"; before step {branch.step} it is lineage {branch.parent}"
        if branch is not None and step < branch.step
        else ""
    )
    raise NoCheckpoint(
        f"step {step} cannot be recomputed: no checkpoint before it is stored, the oldest is of "
        f"step {first}{hint}{passed}"
    )


def _require_record(source: Repository, base: int, step: int) -> None:
    """Check the journal before spending hours on a replay.

    Raise Damaged if it is damaged, Refused if it has nothing to compare.
    """
    known = recorded(source, base, step)
    if not known.has_losses and step not in known.roots:
        raise Refused(
            f"step {step}: no loss and no state root were recorded, so a replay cannot be verified"
        )


def _commit(tier: DiskTier, name: str, step: int) -> CommitEntry | None:
    return next(
        (commit for commit in Repository.open(tier, name).visible() if commit.step == step), None
    )


def _judged(
    source: Repository,
    replay: Repository,
    base: int,
    commit: CommitEntry,
    outcome: Literal["made", "there"],
) -> Materialized:
    """Compare a finished replay with the run's journal, and return the result."""
    proof = prove(source, replay, base, commit)
    return Materialized(
        outcome=outcome if proof.parted is None else "parted",
        lineage=replay.lineage,
        step=commit.step,
        base=base,
        root=commit.state_root,
        exit_code=0 if proof.parted is None else 1,
        proof=proof,
        parted=proof.parted,
        differences=proof.differences,
        reason="" if proof.parted is None else str(proof.parted),
    )


def _run(
    replay: Replay, script: Sequence[str], num_ranks: int, say: Callable[[str], None]
) -> tuple[Outcome, Parted | None]:
    """Launch the script. Return its outcome and the point of divergence, if any."""
    with tempfile.TemporaryDirectory(
        prefix="unbroken-replay-", ignore_cleanup_errors=True
    ) as folder:
        path = os.path.join(folder, "parted.json")
        order = msgspec.json.encode(msgspec.structs.replace(replay, report=path)).decode()
        with temporary_environment(REPLAY, order):
            outcome, _ = start(["--standalone", "--nproc-per-node", str(num_ranks), *script], say)
        with suppress(FileNotFoundError), open(path, "rb") as file:
            return outcome, msgspec.json.decode(file.read(MAX_REPORT_BYTES), type=Parted)
    return outcome, None


def _why(outcome: Outcome, step: int) -> tuple[str, int]:
    """Return the reason why the step was not reached, and the exit code."""
    if outcome.exit_code:
        message = (
            f"\n{outcome.failures[-1].message}"
            if outcome.failures and outcome.failures[-1].message
            else ""
        )
        where = f" (logs: {outcome.log_dir})" if outcome.log_dir else ""
        return f"{outcome.reason}{where}{message}", outcome.exit_code
    if outcome.end_signal:
        return (
            f"stopped by {outcome.end_signal}: run the same command to resume",
            128 + signal.Signals[outcome.end_signal],
        )
    return (
        f"the script ended before step {step} was committed; use the run's own script and let it "
        "reach that step",
        1,
    )
