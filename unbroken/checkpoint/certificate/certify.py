"""Certify a run from its folder alone, or against a reference run.

Grades:

- "sequence" needs no reference. All stored bytes and journal hash chains verify, each surviving
  step was applied exactly once to the expected samples, and every generation resumed from exactly
  the saved state.
- "exact" adds that every loss and state root is bit-identical to the reference, and every
  superseded step to its replay.
- "tolerance" is "sequence" for a run that resumed from a quantised checkpoint, within its recorded
  error. It is never exact afterwards.
- "inexact" is "sequence" for a run with an inexact resume: a comparison has differed, or a known
  change alters the result. A suspicion leaves the grade alone. See `resumes`.
- "approximate" is "sequence" for a run in which `--compensate reweight` or `extrapolate` replaced
  some gradients.
- "none" means that the checks for "sequence" failed.

A step *survives* if the newest checkpoint descends from it. If a job fails after step 12 and
resumes from step 10, its first steps 11 and 12 are *superseded*, and their *replays* survive. An
`Attempt` is one generation's part of that history.
"""

from __future__ import annotations

from array import array
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any, Literal

from msgspec import Struct

from unbroken.checkpoint.certificate.history import (
    MAX_PROBLEMS,
    NO_LOSS,
    Approximation,
    Attempt,
    History,
    read_history,
    records_steps,
)
from unbroken.checkpoint.certificate.resumes import (
    MOVING_BUCKETS,
    Resume,
    judge_resumes,
    repeated_steps,
    unreported_difference,
)
from unbroken.checkpoint.certificate.samples import expected_units, stored_skips
from unbroken.core.errors import Damaged
from unbroken.core.journal.corruption import Corruption
from unbroken.core.journal.events import START
from unbroken.core.journal.inexact import INEXACT_RESUME, is_inexact
from unbroken.core.journal.records import (
    BranchEntry,
    Change,
    CommitEntry,
    CondemnEntry,
    LogState,
    Loss,
)
from unbroken.core.journal.rescues import RescueOutcome, outcome_of
from unbroken.core.order.scaling import BatchScaling
from unbroken.core.ports import Tier
from unbroken.core.readable import progress
from unbroken.core.readable.amounts import abbreviate
from unbroken.store.commits.quantise import in_words
from unbroken.store.logs.board import read_board
from unbroken.store.logs.ending import is_finished, last_events, planned_steps
from unbroken.store.logs.log import is_exact
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.repository import Repository

Grade = Literal["exact", "sequence", "inexact", "approximate", "tolerance", "none"]

_ROUNDED = "the kernels are nondeterministic, so repeated steps were compared up to rounding"

OWN_ORDER = (
    "the loader keeps its own order, so it is not verified that each sample was used exactly once"
)

NO_STEPS = (
    "this folder has no certificate, because it holds only checkpoints and no record of steps. "
    "`unbroken verify` checks its bytes, and `unbroken diff` compares a checkpoint with another "
    "run's"
)

MAX_SKIPPED = 1000
"""The most skipped steps that a certificate lists. The rest are only counted."""

MAX_NAMES = 5
"""Differing pieces that are named in one problem."""


class Condemned(Struct, frozen=True, kw_only=True):
    """A damaged checkpoint that was abandoned.

    It is reported, but does not fail the certificate.
    """

    step: int
    generation: int
    objects: list[str]
    reason: str


class Branched(Struct, frozen=True, kw_only=True):
    """Where a lineage was branched, and the values that were changed there on purpose."""

    lineage: str
    parent: str
    step: int
    generation: int
    changes: list[Change]


class LossyBase(Struct, frozen=True, kw_only=True):
    """A generation that resumed from a quantised checkpoint of `step`.

    `loss` describes the quantisation error.
    """

    lineage: str
    generation: int
    step: int
    loss: Loss


class Skipped(Struct, frozen=True, kw_only=True):
    """A step skipped because of a numerical anomaly.

    Its samples were consumed but contributed to no update.
    """

    step: int
    reason: str


class Certificate(Struct, frozen=True, kw_only=True):
    """The result of certifying a run. A field is None if it was not, or could not be, checked.

    Attributes:
        certified: No problem was found.
        grade: The strength of the claim; see the module docstring.
        steps: The number of surviving steps.
        generations: The number of starts, including restarts and rollbacks.
        world_sizes: The world size of each generation.
        steps_lost_total: The number of applied steps that had to be recomputed.
        losses_equal: Every loss is bit-identical to the reference's.
        state_root_equal: The state roots equal the reference's, at the final step and wherever else
            both runs have one.
        samples_exactly_once: Every step used exactly the samples that the order assigns to it.
        superseded_equal: Every recomputed step gave the same loss as before.
        fell_back: The run resumed from an older checkpoint because a newer one was damaged.
        condemned: The damaged checkpoints that were abandoned.
        differences: Recorded circumstances that limit the claim.
        problems: The failed checks, each naming the affected object.
        num_checkpoints: The number of visible checkpoints.
        final_step, final_root: The step and state root of the newest exact checkpoint.
        lineage: The certified lineage.
        branches: The branch points that it descends from, oldest first.
        num_skipped: The number of steps not applied, including loss-scale overflows.
        num_rollbacks: The number of rollbacks caused by anomalies.
        skipped: The first MAX_SKIPPED steps skipped because of anomalies.
        quantised: The steps with quantised checkpoints. These alone do not limit the claim.
        lossy_bases: The quantised checkpoints that the run resumed from.
        corruptions: The silent data corruptions that were detected and rolled back.
        approximations: The steps that lack the gradients of some samples. `samples_exactly_once` is
            then False.
        rescues: For each failure, whether the last finished step was saved from the surviving
            processes, or why not.
        finished: The script has reached its end. None if the folder does not record that, as with
            `Store`.
        total_steps: The planned length of the run, if it is recorded.
        unchecked: What the certificate says nothing about.
        resumes: Whether each resume is verified, not verified or inexact, oldest first.
        step_downs: What the last launch has given up after errors of unbroken, as sentences.
    """

    certified: bool
    grade: Grade
    steps: int
    generations: int
    world_sizes: list[int]
    steps_lost_total: int
    losses_equal: bool | None
    state_root_equal: bool | None
    samples_exactly_once: bool | None
    superseded_equal: bool | None
    fell_back: bool
    condemned: list[Condemned]
    differences: list[str]
    problems: list[str]
    num_checkpoints: int
    final_step: int
    final_root: str
    lineage: str = "main"
    branches: list[Branched] = []
    num_skipped: int = 0
    num_rollbacks: int = 0
    skipped: list[Skipped] = []
    quantised: list[int] = []
    lossy_bases: list[LossyBase] = []
    corruptions: list[Corruption] = []
    approximations: list[Approximation] = []
    rescues: list[RescueOutcome] = []
    finished: bool | None = None
    total_steps: int | None = None
    unchecked: list[str] = []
    resumes: list[Resume] = []
    step_downs: list[str] = []


def certify(
    tier: Tier, lineage: str = "main", *, against: Tier | None = None, against_lineage: str = "main"
) -> Certificate:
    """Verify a run, and optionally compare it with a reference.

    Reads every stored byte, and needs about 10 MB per million steps.

    Args:
        tier, lineage: The run to certify.
        against, against_lineage: The reference run.

    Returns:
        The certificate. Faults inside a run are listed in its `problems` instead of being raised.

    Raises:
        NoCheckpoint, ForeignFolder, NewerFormat: There is no run that this version can read.
    """
    repository = Repository.open(tier, lineage)
    history, problems = _examine(repository)
    is_sequence_sound = not problems
    repeated = list(repeated_steps(history))
    superseded_equal = all(one.is_equal for one in repeated) if repeated else None
    losses_equal = root_equal = None
    if against is not None:
        progress.begin("Comparing with the reference")
        losses_equal, root_equal, found = _compare(
            history, repository, Repository.open(against, against_lineage)
        )
        problems += found
        if superseded_equal is False:
            problems.append(
                "a superseded attempt has other loss bits than its replay: the computation is not "
                "deterministic"
            )
    certified, skipped = not problems, history.skipped()
    lossy_bases = [_lossy_base(one.lineage, *base) for one in history.chain() for base in one.lossy]
    grade: Grade = (
        "none"
        if not is_sequence_sound
        else "tolerance"
        if lossy_bases
        else "exact"
        if certified and against is not None
        else "sequence"
    )
    differences = _differences(history, repository.facts.options)
    if any(attempt.has_rounded for attempt in history.attempts):
        differences.append(_ROUNDED)
    elif unreported_difference(history, repeated) is not None:
        differences.append(f"{INEXACT_RESUME}: a step was recomputed with a different loss")
    resumes = judge_resumes(history, repeated, repository.facts.options)
    approximations = [one for part in history.chain() for one in part.approximations]
    if approximations and is_sequence_sound:
        grade = "approximate"
    if grade == "sequence" and any(resume.verdict == "inexact" for resume in resumes):
        grade = "inexact"
    events = last_events(tier, lineage, repository.log.state.generations)
    records_end = START.name in events and "attempt" in events[START.name].facts
    return Certificate(
        certified=certified,
        grade=grade,
        steps=len(history.losses()),
        generations=len(history.attempts),
        world_sizes=[attempt.generation.world_size for attempt in history.attempts],
        steps_lost_total=_steps_lost(history),
        losses_equal=losses_equal,
        state_root_equal=root_equal,
        samples_exactly_once=False if approximations else history.samples_as_ordered,
        superseded_equal=superseded_equal,
        fell_back=_fell_back(repository.log.state),
        num_skipped=len(skipped),
        num_rollbacks=history.num_rollbacks,
        skipped=[Skipped(step=step, reason=reason) for step, reason in skipped.items() if reason][
            :MAX_SKIPPED
        ],
        condemned=[_condemned(entry) for entry in repository.log.state.condemned],
        differences=differences,
        problems=problems[:MAX_PROBLEMS],
        num_checkpoints=len(repository.visible(lossy=True)),
        final_step=history.final_step,
        final_root=history.final.state_root if history.final else "",
        lineage=lineage,
        branches=[
            _branched(one.lineage, one.branch) for one in history.chain() if one.branch is not None
        ],
        quantised=[
            commit.step for commit in repository.visible(lossy=True) if not is_exact(commit)
        ],
        lossy_bases=lossy_bases,
        corruptions=[corruption for one in history.chain() for corruption in one.corruptions],
        approximations=approximations,
        rescues=_rescues(history),
        finished=is_finished(events) if records_end else None,
        total_steps=planned_steps(events),
        resumes=resumes,
        step_downs=[part.notice for part in read_board(tier, 0.0).step_downs],
        unchecked=[]
        if against is not None
        else _unchecked(history, has_recomputed=superseded_equal is not None),
    )


def _unchecked(history: History, *, has_recomputed: bool) -> list[str]:
    """Return what only a comparison with a reference run would show."""
    unchecked = ["that the results equal those of an uninterrupted run"]
    resumes = [attempt.start for attempt in history.attempts[1:] if attempt.start is not None]
    if not resumes:
        return unchecked
    if not has_recomputed and not any(attempt.equals for attempt in history.attempts):
        unchecked.append("that a resume repeats the same computation: no step was computed twice")
    unrecorded = [start for start in resumes if not start.facts.get("inputs_compared")]
    if unrecorded:
        unchecked.append(
            f"that code, settings files and packages were unchanged in {len(unrecorded)} of "
            f"{len(resumes)} resumes"
        )
    unchecked += dict.fromkeys(
        f"whether this has changed the results: {finding.reason}"
        for attempt in history.attempts
        for finding in attempt.findings
        if not finding.is_inexact
    )
    unchecked.append("the contents of data files and of installed packages")
    return unchecked


def _examine(repository: Repository) -> tuple[History, list[str]]:
    """Run the checks that need no reference: first the stored bytes, then the history."""
    report = repository.verify()
    progress.begin("Checking steps and samples")
    history = read_history(
        repository, expected_units(repository.facts.options, stored_skips(repository))
    )
    of_files = [f"{path}: {reason}" for path, reason in report.bad]
    of_history = [problem for problem in history.problems if problem not in of_files]
    if history.final is None:
        of_history.append("no checkpoint is visible: nothing is proven")
    elif not records_steps(repository):
        of_history.append(NO_STEPS)
    return history, of_files + of_history


def _compare(
    history: History, repository: Repository, reference: Repository
) -> tuple[bool | None, bool, list[str]]:
    """Compare with a reference run, which must itself verify.

    Returns (losses equal, state roots equal, problems).
    """
    other, problems = _examine(reference)
    problems = [f"reference: {problem}" for problem in problems]
    losses_equal = _losses_equal(history.losses(), other.losses(), problems)
    skipped_in_one = sorted(
        step
        for step in history.skipped().keys() ^ other.skipped().keys()
        if step <= history.final_step
    )
    if skipped_in_one:
        problems.append(
            f"step {skipped_in_one[0]}: skipped in one of both runs and applied in the other "
            f"({len(skipped_in_one)} such steps)"
        )
    mine, theirs = history.roots(), other.roots()
    differing = {step for step in mine.keys() & theirs.keys() if mine[step] != theirs[step]}
    # An early snapshot precedes the step's evaluation, so it need not equal one from the boundary.
    at_other_points = {
        step
        for step in differing
        if (mine[step] in history.early_roots) != (theirs[step] in other.early_roots)
    }
    unequal = sorted(differing - at_other_points)
    if unequal:
        where = _differing_pieces(repository, reference, unequal)
        problems.append(
            f"step {unequal[0]}: the state root differs from the reference's ({len(unequal)} such "
            f"steps){where}"
        )
    if losses_equal is False or unequal:
        problems += _born_otherwise(repository.facts.options, reference.facts.options)
    comparable = history.final_step in theirs.keys() - at_other_points and history.final_step > 0
    if not comparable:
        problems.append(
            f"reference: has no state root at step {history.final_step}: bring both runs to the "
            "same step"
        )
    return losses_equal, comparable and not unequal, problems


def _born_otherwise(mine: Mapping[str, Any], theirs: Mapping[str, Any]) -> list[str]:
    """Describe the creation options that affect the bits and differ between two runs."""
    unlike = [
        name
        for name in ("units", "seed", "reduce", "threads", "data")
        if mine.get(name) != theirs.get(name)
    ]
    return [
        f"{name}: {mine.get(name)!r:.200} here, {theirs.get(name)!r:.200} in the reference: the "
        "bits depend on it"
        for name in unlike
    ]


def _differing_pieces(repository: Repository, reference: Repository, steps: Sequence[int]) -> str:
    """Describe the pieces that differ at the first of `steps` that both runs still have, or return
    "".
    """
    mine, theirs = (
        {commit.step: commit for commit in run.visible()} for run in (repository, reference)
    )
    step = next((step for step in steps if step in mine and step in theirs), None)
    if step is None:
        return ""
    try:
        ours, others = _digests(repository, mine[step]), _digests(reference, theirs[step])
    except Damaged:
        return ""
    names = sorted(
        name for name in ours.keys() | others.keys() if ours.get(name) != others.get(name)
    )
    return f"; at step {step} it is in {abbreviate(names, MAX_NAMES)}"


def _digests(repository: Repository, commit: CommitEntry) -> dict[str, str]:
    pieces = StoredState(repository.tier, commit).pieces.values()
    return {
        stored.piece.pointer: stored.digest for stored in pieces if stored.piece.role == "restored"
    }


def _losses_equal(mine: array[int], theirs: array[int], problems: list[str]) -> bool | None:
    """Compare the losses.

    Returns None if the loop never reported one, as a plain loop under reduce="ring" may.
    """
    if mine and all(bits == NO_LOSS for bits in mine):
        return None
    if len(theirs) < len(mine):
        problems.append(
            f"reference: holds {len(theirs)} steps, this run {len(mine)}: bring both runs to the "
            "same step"
        )
        return False
    if mine == theirs[: len(mine)]:
        return True
    different = [i for i, bits in enumerate(mine) if bits != theirs[i]]
    problems.append(
        f"step {different[0] + 1}: the loss's bits differ from the reference's ({len(different)} "
        "such steps)"
    )
    return False


def _rescues(history: History) -> list[RescueOutcome]:
    outcomes = (
        outcome_of(attempt.rescue_events, following.base)
        for attempt, following in pairwise(history.attempts)
    )
    return [outcome for outcome in outcomes if outcome is not None]


def _steps_lost(history: History) -> int:
    """Count the recomputed steps: those superseded, except steps only journalled again after an
    agent failure.
    """
    lost = 0
    for attempt, following in pairwise(history.attempts):
        taken_over = range(following.base + 1, following.base + 1 + following.num_continued)
        lost += sum(step not in taken_over for step, _ in attempt.superseded())
    return lost


def _fell_back(state: LogState) -> bool:
    """Return True if a generation resumed from before a condemned checkpoint."""
    return any(
        g.number > c.generation and g.base_step < c.step
        for c in state.condemned
        for g in state.generations
    )


def _lossy_base(lineage: str, attempt: Attempt, loss: Loss) -> LossyBase:
    return LossyBase(
        lineage=lineage, generation=attempt.generation.number, step=attempt.base, loss=loss
    )


def _branched(lineage: str, branch: BranchEntry) -> Branched:
    return Branched(
        lineage=lineage,
        parent=branch.parent,
        step=branch.step,
        generation=branch.generation,
        changes=list(branch.changes),
    )


def _condemned(entry: CondemnEntry) -> Condemned:
    return Condemned(
        step=entry.step,
        generation=entry.generation,
        objects=list(entry.objects),
        reason=entry.reason,
    )


def _differences(history: History, options: Mapping[str, Any]) -> list[str]:
    found = [
        f"generation {attempt.generation.number}: {text}"
        for attempt in history.attempts
        if attempt.begin is not None
        for text in attempt.begin.differences
    ]
    found += [
        f"generation {attempt.generation.number}: {INEXACT_RESUME}: {finding.reason}"
        for attempt in history.attempts
        if not (attempt.begin and is_inexact(attempt.begin.differences))  # it explains the rest
        for finding in attempt.findings
        if finding.is_inexact
    ]
    found += [
        f"generation {attempt.generation.number}: {attempt.irreproducible}"
        for attempt in history.attempts
        if attempt.irreproducible
    ]
    for one in history.chain():
        found += [
            f"generation {attempt.generation.number} resumed from a quantised checkpoint of step "
            f"{attempt.base}: {in_words(loss)}"
            for attempt, loss in one.lossy
        ]
    if scaling := BatchScaling.of(options):
        found += [
            f"steps {attempt.base + 1} to {attempt.end}: "
            f"{scaling.describe(attempt.generation.world_size)}"
            for attempt in history.attempts
            if attempt.end > attempt.base and scaling.lr_factor(attempt.generation.world_size) != 1
        ]
    if history.samples_as_ordered is None and "units" in options:
        found.append(OWN_ORDER)
    if options.get("grade") == "order-only":
        found.append(
            "the order of samples is kept, but their augmentation is not keyed: equal bits are "
            "not claimed for it"
        )
    origin = options.get("started_from")
    if isinstance(origin, Mapping):
        at = f", step {origin['step']} there" if origin.get("step") is not None else ""
        at += ", quantised" if origin.get("quantised") else ""
        found.append(
            f"started from {origin.get('source')} ({origin.get('format')}{at}): earlier training "
            "is not certified"
        )
    if options.get("loop") == "foreign":
        found.append("results are bit-identical on the same number of ranks only")
    elif options.get("reduce") == "ring":
        found.append(
            "reduce='ring': the sum depends on the number of ranks, so equal bits are claimed at "
            "equal world size only"
        )
    if options.get("buckets") == "moving":
        found.append(MOVING_BUCKETS)
    return found
