"""The time ledger: every second of a run is either productive or lost to one of `CAUSES`.

`unbroken report` and the dashboard show it. For example, a crash at step 120 with a resume from
step 100 is one `Incident`. It costs detection, a restart, a restore and 20 recomputed steps. A step
*survives* if no later resume went back before it. The effective training time ratio (ETTR) is the
productive share of the wall time. Start at `account`.

An `Attempt` is one generation's journal. Its START event has these moments: "launched_s" (the
launcher began), "process" (the start-up ended), "rendezvous" (the ranks were connected) and "align"
(the loop was ready). A *checkpoint-only* folder, as `Store` and DCP write it, records no steps.
"""

from __future__ import annotations

import bisect
import itertools
import math
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Literal

import numpy as np
from msgspec import Struct, structs
from numpy.typing import ArrayLike, NDArray

from unbroken.core.errors import NoCheckpoint
from unbroken.core.journal.corruption import Corruption, collect
from unbroken.core.journal.events import (
    CLOSED,
    CORRUPTION,
    GAVE_UP,
    HANG,
    OVERHEAD,
    RECOVERY,
    ROLLBACK,
    SPIKE,
    START,
    STEERED,
    STOPPED,
    UNCHECKED,
    UNSAVED,
)
from unbroken.core.journal.inexact import Finding
from unbroken.core.journal.records import CondemnEntry, EventRecord, parse
from unbroken.core.journal.rescues import EVENTS as RESCUE_EVENTS
from unbroken.core.journal.rescues import RescueOutcome, outcome_of
from unbroken.core.journal.spikes import SpikeRecord, spikes_in
from unbroken.core.protocol.rank_ranges import name_ranks
from unbroken.core.restarts.failures import OUTAGES
from unbroken.core.restarts.silence import LinkDown
from unbroken.core.scheduler.scheduler_job import BY_HAND, stop_in_words
from unbroken.diagnosis.causes import Cause, GiveUpReport
from unbroken.planner.formulas import HOUR_S
from unbroken.planner.quantities import duration
from unbroken.reporting.attempt import Attempt
from unbroken.reporting.copied_times import is_site_change
from unbroken.reporting.restarts import restart_notes, restart_stages
from unbroken.reporting.spending import read_spending
from unbroken.reporting.timeline import AttemptReader, entries_of, has_steps, to_unix, to_utc
from unbroken.store.logs.ending import is_finished
from unbroken.store.repository import Repository

CAUSES = {
    "queueing": "no job was running",
    "startup": "imports, set-up and warm-up of a launch",
    "detection": "from a failure until it was noticed",
    "outage": "waiting for storage, the network or a service",
    "restart": "new processes, rendezvous and warm-up",
    "restore": "taking over the run, loading and verifying the state",
    "recomputed": "work that had to be done again",
    "snapshot": "waiting for snapshots and the final commit",
    "stragglers": "extra time of unusually slow steps",
    "evaluation": "evaluations and long pauses between steps",
}
COLUMNS = ("productive", *CAUSES)

SLOW_FACTOR = 1.5
"""A step is slow if it takes this many times the median of its neighbours."""

_NO_CAUSE = "cause not recorded"
_SITE_LOST = "the site was lost, and its copy was resumed; work after the last copy is not known"
_CORRUPTIONS_SHOWN = 10
_DOUBTS_SHOWN = 10
_LEFT_OUT = (
    "Snapshots leave out {}, so a resume will not count as verified. If the training does not "
    "depend on it, set UNBROKEN_VARIABLES=-NAME."
)
_SPIKES_SHOWN = 10
_LINKS_SHOWN = 10
_NEIGHBOURS = 256
_TIMELINE_BINS = 480
_OUTAGE = ("detection", "queueing", "startup", "outage", "restart", "restore")

Kind = Literal["failure", "hang", "rollback", "stop"]


class Incident(Struct, frozen=True, kw_only=True):
    """One interruption, after `step`.

    `outage_s` is the time without training; `lost_s` also has the recomputed work.

    `node` names the node of the rank that failed, if the job had several. `rescue` tells whether
    `step` was saved after the failure. An incident `is_final` if the run has not resumed since.
    `ranks` is the world size that it interrupted, and `stop_cause` the recorded reason for a stop.
    `evicted` names the device or node that the job has left because of it.
    """

    time: str
    at_s: float
    kind: Kind
    detail: str
    step: int
    resumed_step: int
    outage_s: float
    lost_s: dict[str, float]
    node: str = ""
    rescue: RescueOutcome | None = None
    cause: Cause | None = None
    is_final: bool = False
    ranks: int = 0
    stop_cause: str = ""
    evicted: str = ""
    is_corruption: bool = False
    """Whether it is the rollback after a silent data corruption."""
    stages_s: dict[str, float] = {}
    """The seconds in each stage of the launcher's restart (`restarts.STAGES`), if there was one."""
    is_pause: bool = False
    """Whether a later launch went on from the very step at which the job had ended or was stopped
    by hand. Pages and tables list it apart from the incidents.
    """
    is_site_change: bool = False
    """Whether training went on from a copy. `step` is then the last one that the copy knows."""
    device_hours: float = 0.0
    """The machine time of `lost_s`, which has none for queueing."""
    output: str = ""
    """The last lines of the rank that has failed. The launch log has those of a launch's end."""

    @property
    def text(self) -> str:
        """The cause, with the node and the rescue."""
        remarks = [str(self.rescue or ""), self.evicted and f"{self.evicted} was left out"]
        return (
            "; ".join([self._located.removesuffix("."), *filter(None, remarks)])
            if any(remarks)
            else self._located
        )

    @property
    def _located(self) -> str:
        if self.cause is not None and (
            self.cause.line or self.cause.kind not in ("unknown", "node")
        ):
            return self.cause.text
        if words := stop_in_words(self.stop_cause):
            return f"{words} ({self.detail})"
        if self.detail == _NO_CAUSE:
            return (
                "all processes ended at once and recorded no cause, as when the job or its first "
                "node is killed"
            )
        if not self.node:
            return self.detail
        rank = re.match(r"rank \d+", self.detail)
        return (
            f"{rank[0]} on {self.node}{self.detail[rank.end() :]}"
            if rank
            else f"{self.detail} ({self.node})"
        )


class Ledger(Struct, frozen=True, kw_only=True):
    """A run's time from its first launch to its last record.

    Attributes:
        device_hours: By cause, including "productive". One rank is one device; queueing uses none.
        steps: Surviving steps that were computed in this period. `step` is the last one.
        timeline: Seconds by cause in equal parts of the wall time.
        corruptions: The silent data corruptions that were detected. `notes` describes the latest
            ones.
        spikes: The spikes and divergences, likewise.
        links_down: The outages of links that have restarted no worker, likewise.
        gave_up: Why the last launcher has stopped restarting.
        finished: The script has reached its end. None if its writer does not record that.
        overhead: The share of rank 0's training thread that unbroken has taken, if that was
            metered. It includes the stalls for snapshots, and the rest counts as productive.
    """

    started: str
    wall_s: float
    productive_s: float
    ettr: float
    lost_s: dict[str, float]
    incidents: list[Incident]
    device_hours: dict[str, float]
    step: int
    steps: int
    total_steps: int | None
    ranks: int
    nodes: int
    snapshots: int
    notes: list[str]
    timeline: dict[str, list[float]] = {}
    corruptions: list[Corruption] = []
    gave_up: GiveUpReport | None = None
    finished: bool | None = None
    spikes: list[SpikeRecord] = []
    links_down: list[LinkDown] = []
    overhead: float | None = None

    @property
    def failures(self) -> list[Incident]:
        """The incidents that were not planned stops."""
        return [incident for incident in self.incidents if incident.kind != "stop"]

    @property
    def without_pauses(self) -> list[Incident]:
        """The interruptions that people see as incidents."""
        return [incident for incident in self.incidents if not incident.is_pause]

    def summary(self) -> str:
        """Describe the failures and the lost time in one line."""
        count = len(self.failures)
        cost_s = sum(sum(incident.lost_s.values()) for incident in self.failures)
        failures = (
            f"{count} failure{'s' * (count != 1)} cost {duration(cost_s)}"
            if count
            else "no failures"
        )
        return (
            f"Effective training time (ETTR) {self.ettr:.1%}: {duration(self.productive_s)} of "
            f"{duration(self.wall_s)}; {failures}"
        )


def read_ledger(repository: Repository, since_s: float = 0.0) -> Ledger:
    """Account for the time of one lineage, from Unix time `since_s` on, or from the start of a
    launch that was running then.

    Raises:
        NoCheckpoint: If no training is recorded in that period.
    """
    reader = AttemptReader(repository, since_s)
    reader.read()
    first = next(iter(reader.attempts()), None) if since_s else None
    if first and first.generation.number and (launched_s := first.moment(START, "launched_s")):
        before = next(entries_of(repository, first.generation.number - 1), None)
        # The same launch has opened an earlier generation, which `since_s` has cut off.
        if before is not None and launched_s <= to_unix(before.time) < since_s:
            return read_ledger(repository, launched_s)
    return ledger_from(repository, reader)


def ledger_from(
    repository: Repository, reader: AttemptReader, earlier: Sequence[Attempt] = ()
) -> Ledger:
    """Account for what a reader has read so far, after the attempts of `earlier` branches.

    Raises NoCheckpoint if that includes no training.
    """
    attempts, notes = [*earlier, *reader.attempts()], reader.notes()
    if not attempts:
        raise NoCheckpoint(" ".join(["No training is recorded here yet.", *notes]))
    if spending := read_spending(repository.tier):
        notes.append(f"{spending.note} That count includes spares and the command's other work.")
    notes += map(damage_text, repository.log.state.condemned[-_CORRUPTIONS_SHOWN:])
    return account(attempts, notes, per_step=has_steps(repository))


def damage_text(entry: CondemnEntry) -> str:
    """Say that a checkpoint was passed over."""
    return f"The checkpoint of step {entry.step:,} was found damaged: {entry.reason.rstrip('.')}."


def account(
    attempts: Sequence[Attempt], notes: Sequence[str] = (), *, per_step: bool = True
) -> Ledger:
    """Build the ledger of consecutive generations.

    Pass `per_step=False` if the attempts list only checkpoints, which may be many steps apart.
    """
    first, last = attempts[0], attempts[-1]
    start_s = (
        first.moment(START, "launched_s")
        or first.moment(START, "process")
        or first.begin_s + first.offset_s
    )
    book, incidents = _Book(start_s, max(map(_end_s, attempts)), per_step), []
    # A generation's steps survive up to the lowest step from which a later one has resumed.
    later_bases = [attempt.generation.base_step for attempt in attempts[:0:-1]]
    surviving = list(itertools.accumulate(later_bases, min, initial=sys.maxsize))[::-1]
    book.start(first, "startup")
    book.train(first, surviving[0], "startup")
    for (before, attempt), survives_to in zip(
        itertools.pairwise(attempts), surviving[1:], strict=True
    ):
        incidents.append(_book_incident(book, before, attempt, survives_to, start_s))
    gave_up = _give_up_report_of(last)
    if gave_up is not None and gave_up.cause is not None:
        incidents.append(_final_incident(last, gave_up.cause, book.now_s, start_s))
    wall_s = book.now_s - start_s
    corruptions: list[Corruption] = []
    recurring = [event for attempt in attempts for event in attempt.recurring]
    for event in recurring:
        collect(corruptions, event)
    spikes = spikes_in(event for event in recurring if event.name == SPIKE.name)
    links_down = [down for attempt in attempts for down in attempt.links_down.values()]
    overhead, overhead_notes = _overhead(attempts)
    return Ledger(
        started=to_utc(start_s),
        wall_s=wall_s,
        productive_s=book.totals["productive"],
        ettr=book.totals["productive"] / wall_s if wall_s else 0.0,
        lost_s={name: book.totals[name] for name in CAUSES},
        incidents=sorted([*incidents, *book.survived], key=lambda incident: incident.at_s),
        device_hours=book.device_hours,
        step=last.last_step,
        steps=last.last_step - min(attempt.generation.base_step for attempt in attempts),
        total_steps=int(last.number(START, "total_steps") or 0) or None,
        ranks=last.generation.world_size,
        nodes=int(last.number(START, "nodes") or 1),
        snapshots=sum(len(attempt.stalls_s) for attempt in attempts),
        notes=[
            *notes,
            *map(str, corruptions[-_CORRUPTIONS_SHOWN:]),
            *_spike_notes(spikes),
            *map(str, links_down[-_LINKS_SHOWN:]),
            *_skip_notes(attempts, surviving),
            *_steering_notes(attempts),
            *_doubt_notes(recurring),
            *overhead_notes,
            *restart_notes([incident.stages_s for incident in incidents], attempts),
        ],
        corruptions=corruptions,
        spikes=spikes,
        links_down=links_down,
        overhead=overhead,
        gave_up=gave_up,
        finished=None if last.number(START, "attempt") is None else is_finished(last.events),
        timeline={name: bins.tolist() for name, bins in book.timeline.items()},
    )


def _book_incident(
    book: _Book, before: Attempt, attempt: Attempt, survives_to: int, start_s: float
) -> Incident:
    """Book an interruption and the generation that follows it."""
    kind, detail = _classify(before, attempt)
    has_moved = is_site_change(before, attempt)
    if has_moved and detail == _NO_CAUSE:
        detail = _SITE_LOST
    has_failed = kind in ("failure", "hang")
    at_s, totals = book.now_s, dict(book.totals)
    hours = sum(book.device_hours.values())
    cause = book.interrupt(before, attempt, kind)
    book.start(attempt, cause)
    lost_s = {name: book.totals[name] - totals[name] for name in CAUSES}
    hours = sum(book.device_hours.values()) - hours
    discarded_s, discarded_hours = book.discard_after(attempt.generation.base_step)
    lost_s["recomputed"] += discarded_s
    warm_up_s = book.train(attempt, survives_to, cause)
    lost_s[cause] += warm_up_s
    stopped = before.events[STOPPED.name].facts if STOPPED.name in before.events else {}
    # The launcher's own stops record "restart".
    stop_cause = str(stopped.get("cause", ""))
    is_by_hand = kind == "stop" and not stopped.get("restart") and stop_cause in BY_HAND
    return Incident(
        time=to_utc(at_s),
        at_s=at_s - start_s,
        kind=kind,
        detail=detail,
        step=before.last_step,
        resumed_step=attempt.generation.base_step,
        outage_s=sum(lost_s[name] for name in _OUTAGE),
        lost_s={name: seconds for name, seconds in lost_s.items() if seconds},
        stages_s=restart_stages(attempt, warm_up_s),
        node=_recovery_fact(attempt, "node") if has_failed else "",
        rescue=outcome_of(
            [one for one in before.recurring if one.name in RESCUE_EVENTS],
            attempt.generation.base_step,
        ),
        cause=_cause_of(before, attempt) if has_failed else None,
        evicted=_recovery_fact(attempt, "evicted"),
        output=_recovery_fact(attempt, "output"),
        is_corruption=kind == "rollback" and _ended_in_corruption(before),
        ranks=before.generation.world_size,
        stop_cause=stop_cause,
        is_pause=is_by_hand and before.last_step == attempt.generation.base_step,
        is_site_change=has_moved,
        device_hours=hours + discarded_hours + warm_up_s * attempt.generation.world_size / HOUR_S,
    )


class _Book:
    """A cursor that moves forward through the run and books every period that it passes."""

    def __init__(self, start_s: float, end_s: float, per_step: bool) -> None:
        self.now_s = start_s
        self.totals = dict.fromkeys(COLUMNS, 0.0)
        self.device_hours = dict.fromkeys(COLUMNS, 0.0)
        self.timeline = {name: np.zeros(_TIMELINE_BINS) for name in COLUMNS}
        self._edges_s = np.linspace(start_s, end_s, _TIMELINE_BINS + 1)
        self.survived: list[Incident] = []
        self._per_step = per_step
        self._ranks = 0
        self._step_s = 0.0
        self._earlier_step_s = 0.0  # in a checkpoint-only folder
        # Steps that do not survive, until an incident is charged with them.
        self._discarded: list[tuple[int, float, int]] = []

    def start(self, attempt: Attempt, cause: str) -> None:
        """Book the time until a generation is ready for its first step."""
        self._ranks = attempt.generation.world_size
        self._until(attempt.moment(START, "rendezvous"), cause)
        # A checkpoint-only folder does not record its loads.
        is_restore = attempt.generation.parent is not None and self._per_step
        self._until(self._training_from_s(attempt), "restore" if is_restore else cause)

    def _training_from_s(self, attempt: Attempt) -> float:
        """Return when a generation began its first step.

        In a checkpoint-only folder it opens with its first save. The steps before that are assumed
        to have taken the usual time.
        """
        if self._per_step or not attempt.steps:
            return _ready_s(attempt)
        step_s = _checkpointed_step_s(attempt) or self._earlier_step_s
        first_saved_s = attempt.ends_s[0] + attempt.offset_s
        return min(
            _ready_s(attempt),
            first_saved_s - (attempt.steps[0] - attempt.generation.base_step) * step_s,
        )

    def train(self, attempt: Attempt, survives_to: int, warm_up_cause: str) -> float:
        """Book a generation's steps and its shutdown. Returns its warm-up time.

        A step's time is its stall, its evaluation and its `work`. The `extra` of a slow step is
        its work beyond the usual. That is charged to the first cause that fits: the warm-up (in the
        first step), a regrouping, a link's outage, a snapshot, or else stragglers. The remaining
        work is productive up to the step `survives_to`, and recomputed after it.
        """
        steps = np.asarray(attempt.steps)
        if not self._per_step:
            self._earlier_step_s = _checkpointed_step_s(attempt) or self._earlier_step_s
        times_s = np.maximum.accumulate(
            np.append(self.now_s, np.asarray(attempt.ends_s) + attempt.offset_s)
        )
        ended_s = attempt.moment(CLOSED, "end")
        # A frozen worker may finish its step after the alarm. That wait belongs to the incident.
        if steps.size and (alarm_s := attempt.moment(HANG, "alarm")) is not None:
            late = int(np.searchsorted(times_s, alarm_s, side="right"))
            if 1 < late < len(times_s):
                usual_s = float(np.median(np.diff(times_s[:late])))
                times_s[late:] = min(times_s[late - 1] + usual_s, alarm_s)
                ended_s = None
        whole = np.diff(times_s)
        stalls = np.minimum(_by_step(attempt.stalls_s, steps), whole)
        evaluations = np.minimum(_by_step(attempt.evaluations_s, steps), whole - stalls)
        evaluations[:1] = 0  # a pause before the first step is set-up
        work = whole - stalls - evaluations
        extra = np.zeros_like(work)
        if self._per_step and len(work):
            usual = (
                _local_median(work)
                if len(work) > 2
                else np.full_like(work, self._step_s or work.min())
            )
            extra = np.where(work > SLOW_FACTOR * usual, work - usual, 0)
            self._step_s = float(usual[-1])
        is_first, is_discarded = np.arange(len(steps)) == 0, steps > survives_to
        regrouping = extra * (np.isin(steps, list(attempt.regroups)) & ~is_first)
        self._add("restart", times_s, regrouping)
        self._note_survived(attempt, times_s, regrouping)
        is_delayed = np.zeros_like(is_first)
        for last_step, down in attempt.links_down.items():
            is_delayed |= (steps > down.after) & (steps <= last_step + 2)
        cut_off = (extra - regrouping) * (is_delayed & ~is_first)
        self._add("outage", times_s, cut_off)
        work, extra = work - regrouping - cut_off, extra - regrouping - cut_off
        parts = {
            "productive": (work - extra) * ~is_discarded,
            "recomputed": (work - extra) * is_discarded,
            warm_up_cause: extra * is_first,
            "snapshot": stalls + extra * (~is_first & (stalls > 0)),
            "stragglers": extra * (~is_first & (stalls == 0)),
            "evaluation": evaluations,
        }
        for cause, seconds in parts.items():
            self._add(cause, times_s, seconds)
        self.now_s = float(times_s[-1])
        self._until(self.now_s + attempt.stalls_s.get(attempt.last_step + 1, 0.0), "snapshot")
        self._until(self.now_s + (attempt.number(CLOSED, "evaluation_s") or 0.0), "evaluation")
        self._until(ended_s, "snapshot")
        self._discarded += zip(
            steps[is_discarded].tolist(),
            parts["recomputed"][is_discarded].tolist(),
            itertools.repeat(self._ranks),
        )
        return float(parts[warm_up_cause].sum())

    def _note_survived(
        self, attempt: Attempt, times_s: NDArray[np.float64], delays_s: NDArray[np.float64]
    ) -> None:
        """List the losses of ranks that the others trained through.

        Each loss is charged with the regrouping delays until the next loss.
        """
        absent: set[int] = set()
        for step, events in sorted(attempt.regroups.items()):
            index, before = min(bisect.bisect_left(attempt.steps, step), len(delays_s)), absent
            lists = [
                ranks if isinstance(ranks := event.facts.get("absent"), list) else []
                for event in events
            ]
            absent = {rank for rank in lists[-1] if isinstance(rank, int)}
            lost = sorted(
                {rank for ranks in lists for rank in ranks if isinstance(rank, int)} - before
            )
            if lost:
                at_s = float(times_s[index])
                detail = f"rank {', '.join(map(str, lost))}: lost while the others kept training"
                where = {
                    "time": to_utc(at_s),
                    "at_s": at_s - float(self._edges_s[0]),
                    "step": step - 1,
                    "resumed_step": step - 1,
                }
                where["ranks"] = self._ranks
                self.survived.append(
                    Incident(kind="failure", detail=detail, outage_s=0.0, lost_s={}, **where)  # type: ignore[arg-type]
                )
            if self.survived and (
                outage_s := self.survived[-1].outage_s + float(delays_s[index : index + 1].sum())
            ):
                self.survived[-1] = structs.replace(
                    self.survived[-1],
                    outage_s=outage_s,
                    lost_s={"restart": outage_s},
                    device_hours=outage_s * self._ranks / HOUR_S,
                )

    def discard_after(self, step: int) -> tuple[float, float]:
        """Return the seconds and the device-hours that resuming from `step` throws away."""
        seconds = hours = 0.0
        while self._discarded and self._discarded[-1][0] > step:
            _, step_s, ranks = self._discarded.pop()
            seconds += step_s
            hours += step_s * ranks / HOUR_S
        return seconds, hours

    def interrupt(self, before: Attempt, after: Attempt, kind: Kind) -> str:
        """Book the time until the next generation's processes are started.

        Returns the cause for the rest of its start: "restart" within a launch, else "startup".
        """
        process_s = after.moment(START, "process") or self._training_from_s(after)
        launched_s = after.moment(START, "launched_s")
        detected_s = before.moment(HANG, "alarm") or after.moment(RECOVERY, "detect")
        if detected_s is not None and detected_s > process_s:  # measured with another host's clock
            detected_s = None
        if is_site_change(before, after):  # a restart there says nothing about this interruption
            if kind != "stop":
                self._until(min(self.now_s + self._step_s, launched_s or process_s), "recomputed")
            self._until(launched_s or process_s, "queueing")
            return "startup"
        # The moment of the failure is not recorded; up to one step was in progress.
        if kind != "stop":
            self._until(min(self.now_s + self._step_s, detected_s or process_s), "recomputed")
            self._until(detected_s, "detection")
        if (
            kind == "failure"
            and (cause := _cause_of(before, after)) is not None
            and cause.kind in OUTAGES
        ):
            self._until(process_s, "outage")
        if kind == "rollback" or RECOVERY.name in after.events or after.number(START, "attempt"):
            return "restart"
        self._until(launched_s or process_s, "queueing")
        return "startup"

    def _until(self, moment_s: float | None, cause: str) -> None:
        if moment_s is not None and moment_s > self.now_s:
            self._add(cause, [self.now_s, moment_s], [moment_s - self.now_s])
            self.now_s = moment_s

    def _add(
        self, cause: str, times_s: Sequence[float] | NDArray[np.float64], seconds: ArrayLike
    ) -> None:
        """Book `seconds[i]` of the period from `times_s[i]` to `times_s[i + 1]`."""
        running = np.append(0.0, np.cumsum(seconds))
        self.totals[cause] += float(running[-1])
        self.device_hours[cause] += (
            0.0 if cause == "queueing" else float(running[-1]) * self._ranks / HOUR_S
        )
        self.timeline[cause] += np.diff(np.interp(self._edges_s, times_s, running))


def _classify(before: Attempt, after: Attempt) -> tuple[Kind, str]:
    """Say why `before` has ended: from its own events, or else from the launcher's in `after`."""
    if hang := before.events.get(HANG.name):
        return "hang", str(
            hang.facts.get("text") or f"rank {hang.facts.get('rank')} made no progress"
        )
    if rollback := before.events.get(ROLLBACK.name):
        return "rollback", str(rollback.facts.get("reason", ""))
    if stopped := before.events.get(STOPPED.name):
        cause = (
            stopped.facts.get("restart")
            or stopped.facts.get("paused_by")
            or stopped.facts.get("signal", "")
        )
        return "failure" if "failure" in stopped.facts else "stop", str(cause)
    if (gave_up := _give_up_report_of(before)) and gave_up.cause:
        return "failure", gave_up.cause.text
    if recovery := after.events.get(RECOVERY.name):
        rank = str(recovery.facts.get("rank"))
        if recovery.facts.get("node_lost"):
            return "failure", f"rank {rank}: {recovery.facts.get('cut_off', 'its node was lost')}"
        for name, label in (("signals", ""), ("exit_codes", "exit code ")):
            if isinstance(by_rank := recovery.facts.get(name), dict) and rank in by_rank:
                return "failure", f"rank {rank}: {label}{by_rank[rank]}"
        # The rank that caused a timeout has no exit code of its own.
        if cause := _cause_of(before, after):
            return "failure", cause.text
        return "failure", "nodes joined or left"
    if CLOSED.name in before.events and not after.number(START, "attempt"):
        return "stop", "the script ended"
    # Older versions and `Store` record neither the attempt nor an orderly end.
    if before.number(START, "attempt") is None and before.last_step == after.generation.base_step:
        return "stop", "cause not recorded; no recorded step was lost"
    return "failure", _NO_CAUSE


def _ended_in_corruption(attempt: Attempt) -> bool:
    """A corruption is journalled just before its rollback, at the same step."""
    found = attempt.events.get(CORRUPTION.name)
    return found is not None and found.step == attempt.events[ROLLBACK.name].step


def _give_up_report_of(attempt: Attempt) -> GiveUpReport | None:
    event = attempt.events.get(GAVE_UP.name)
    return parse(event.facts, GiveUpReport) if event else None


def _cause_of(before: Attempt, after: Attempt) -> Cause | None:
    if gave_up := _give_up_report_of(before):
        return gave_up.cause
    recovery = after.events.get(RECOVERY.name)
    return parse(recovery.facts.get("cause"), Cause) if recovery else None


def _final_incident(attempt: Attempt, cause: Cause, now_s: float, start_s: float) -> Incident:
    return Incident(
        time=to_utc(now_s),
        at_s=now_s - start_s,
        kind="hang" if cause.is_diagnosis else "failure",
        detail=cause.text,
        step=attempt.last_step,
        resumed_step=attempt.last_step,
        outage_s=0.0,
        lost_s={},
        cause=cause,
        is_final=True,
        ranks=attempt.generation.world_size,
    )


def _recovery_fact(attempt: Attempt, name: str) -> str:
    recovery = attempt.events.get(RECOVERY.name)
    return str(recovery.facts.get(name, "")) if recovery else ""


def _spike_notes(spikes: Sequence[SpikeRecord]) -> list[str]:
    notes = [f"Spike at {spike}." for spike in spikes[-_SPIKES_SHOWN:]]
    if len(spikes) > _SPIKES_SHOWN:
        notes.append(f"`unbroken report --json` lists all {len(spikes):,} spikes.")
    return notes


def _skip_notes(attempts: Sequence[Attempt], surviving: Sequence[int]) -> list[str]:
    steps = {
        step
        for attempt, last in zip(attempts, surviving, strict=True)
        for step in attempt.skipped
        if step <= last
    }
    return (
        [f"Skipped steps: {name_ranks(steps)}. `unbroken certify` gives the reasons."]
        if steps
        else []
    )


def _overhead(attempts: Sequence[Attempt]) -> tuple[float | None, list[str]]:
    """Return unbroken's share of the training thread's time, and a note about it.

    The first seconds of each start are counted apart. They include the first writes to the
    snapshots' memory, which a longer run does not repeat.
    """

    def total(name: str) -> float:
        return sum(attempt.number(OVERHEAD, name) or 0.0 for attempt in attempts)

    spent_s, of_s = total("seconds"), total("of_s")
    early_s, early_of_s = total("early_seconds"), total("early_of_s")
    if of_s <= 0:
        return None, []
    if not 0 < early_of_s < of_s:
        share = spent_s / of_s
        return share, [f"unbroken took {share:.1%} of the time of rank 0's training thread."]
    share = (spent_s - early_s) / (of_s - early_of_s)
    return share, [
        f"unbroken took {early_s:.1f} s of the first {early_of_s:.0f} s of training, and after "
        f"that {share:.1%} of the time of rank 0's training thread."
    ]


def _steering_notes(attempts: Sequence[Attempt]) -> list[str]:
    decisions = [
        attempt.events[STEERED.name] for attempt in attempts if STEERED.name in attempt.events
    ]
    return [
        f"steered at step {event.step}: {event.facts.get('reason')}" for event in decisions[-1:]
    ]


def _doubt_notes(events: Sequence[EventRecord]) -> list[str]:
    """Return the latest suspicions, of which the job itself has printed none."""
    notes = (
        _LEFT_OUT.format(event.facts.get("reason"))
        if event.name == UNSAVED.name
        else f"A resume is not verified: {Finding.of_record(event).reason}."
        for event in events
        if event.name in (UNSAVED.name, UNCHECKED.name)
    )
    return list(dict.fromkeys(notes))[-_DOUBTS_SHOWN:]


def _ready_s(attempt: Attempt) -> float:
    return attempt.moment(START, "align") or attempt.begin_s + attempt.offset_s


def _checkpointed_step_s(attempt: Attempt) -> float:
    """Return the mean time of a step between a generation's first and last checkpoint, or 0 if it
    has only one.
    """
    num_steps = attempt.last_step - attempt.steps[0] if attempt.steps else 0
    return (attempt.ends_s[-1] - attempt.ends_s[0]) / num_steps if num_steps > 0 else 0.0


def _end_s(attempt: Attempt) -> float:
    return attempt.moment(CLOSED, "end") or (
        attempt.ends_s[-1] + attempt.offset_s if attempt.steps else _ready_s(attempt)
    )


def _by_step(seconds: Mapping[int, float], steps: NDArray[np.int64]) -> NDArray[np.float64]:
    found, wanted = np.zeros(len(steps)), np.isin(steps, list(seconds))
    found[wanted] = [seconds[step] for step in steps[wanted].tolist()]
    return found


def _local_median(values: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the median of each value's block of neighbours.

    Unlike one median, this follows lasting changes of the step time, such as a longer sequence.
    """
    blocks = np.array_split(values, math.ceil(len(values) / _NEIGHBOURS))
    return np.concatenate([np.full_like(block, np.median(block)) for block in blocks])
