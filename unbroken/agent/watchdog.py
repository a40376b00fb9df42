"""Watch this node's ranks for hangs.

The ranks are *late* when none has sent a heartbeat for a while (`late_after`). The watchdog then
samples their stacks and their use of the CPU. If the job hangs, it *sounds* the alarm: it collects
the stacks, reports the hang and ends the workers.

The watchdog runs in the agent, which sees all ranks of the node and outlives them. Each node
reports its `Stall`, the coordinator's `HangJudge` decides, and the node of the rank that it names
acts. Nothing here blocks: an alarm is a generator that the event loop resumes. While training runs,
one check of a rank copies 4 KiB.
"""

from __future__ import annotations

import contextlib
import os
import signal
import traceback
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, Protocol

from msgspec.structs import asdict, replace

from unbroken.agent.folder import RunFolder
from unbroken.agent.hang import Alarm, Stall, late_after, limit
from unbroken.agent.heartbeat import Phase
from unbroken.agent.server import Client
from unbroken.agent.watched_rank import WatchedRank
from unbroken.core.errors import UnbrokenError, describe
from unbroken.core.host.os import (
    DUMP_SIGNAL,
    HANG_EXIT_CODE,
    ask_for_stacks,
    descendants,
    process_facts,
    say_for,
)
from unbroken.core.journal.events import HANG
from unbroken.core.journal.records import EventRecord
from unbroken.core.limits import (
    DUMP_WAIT_S,
    END_WAIT_S,
    HEARTBEAT_S,
    LOOK_GAP,
    MAX_DESCRIPTION_CHARS,
    MIN_HANG_TIMEOUT_S,
)
from unbroken.core.ports import Clock
from unbroken.core.protocol.messages import Watch, Watched
from unbroken.diagnosis.hangs import Diagnosis, Late
from unbroken.diagnosis.stacks import is_in, loader_work, parse_dump, place_of

MAX_LOADERS = 8
"""Limit on the child processes whose stacks are collected when a rank hangs waiting for data."""

MAX_SAMPLE_GAP_S = 5.0
"""A late rank is sampled at least this often."""

WAKE_S = 0.01
"""A stopped rank is resumed to dump its stacks.

The dump counts as finished after this long without output.
"""

MAX_SAID_BYTES = 3000
"""Limit on the stack text written to a rank's stderr. It fits in one pipe write."""

_BETWEEN_STEPS = (Phase.BODY, Phase.EVAL, Phase.SAVE, Phase.OUTSIDE)


class EventSink(Protocol):
    """Where alarms are journalled."""

    @property
    def generation(self) -> int: ...

    def write_events(self, events: Iterable[EventRecord]) -> None: ...


class Watchdog:
    """Notices when this node's ranks stop making progress, and ends them once a hang is declared.

    The agent's event loop calls `answer` for each rank that asks to be watched, `look` at least
    every `patience_s`, and `obey` with the coordinator's alarm. No other thread may use this
    object.

    An alarm is recorded in the journal, a file and `facts` before any process is ended.

    Attributes:
        stall: This node's report, or None while its ranks make progress. A node without ranks holds
            up nobody, and has an empty report.
    """

    def __init__(self, journal: EventSink, folder: RunFolder, clock: Clock) -> None:
        self.facts: dict[str, Any] = {}
        self.stall: Stall | None = Stall()
        # Begins a rescue, and yields the seconds to wait until it is over. The default, `tuple`,
        # does nothing.
        self.rescue: Callable[[], Iterable[float]] = tuple
        self._journal = journal
        self._folder = folder
        self._clock = clock
        self._watched: dict[int, WatchedRank] = {}
        self._looked_s = self._sampled_s = self._resume_s = 0.0
        self._has_asked = False
        self._sounding: Generator[float, None, None] | None = None
        self._obeyed: Alarm | None = None
        self._pause_s: float | None = None
        self._warm_up_s: float | None = None
        self._times: dict[int, tuple[int, tuple[float, ...]]] = {}
        self._last_phases: dict[int, Phase] = {}

    @property
    def patience_s(self) -> float:
        """How long the event loop may sleep before the next check."""
        if self._sounding is not None:
            return WAKE_S
        return min(HEARTBEAT_S, (self._timeout_s or HEARTBEAT_S * 8) / 8)

    @property
    def _timeout_s(self) -> float | None:
        return max(
            (one.timeout_s for one in self._watched.values() if one.timeout_s is not None),
            default=None,
        )

    def answer(self, client: Client, message: Watch) -> None:
        """Start watching a rank. Earlier step times are kept if the world size is unchanged."""
        rank, hello = client.rank, client.hello
        if hello is None or rank < 0 or client.pid <= 0:
            raise UnbrokenError("only workers whose process this host knows can be watched")
        if message.timeout_s is not None and not message.timeout_s >= MIN_HANG_TIMEOUT_S:
            raise ValueError(
                f"a hang timeout of {message.timeout_s} s: at least {MIN_HANG_TIMEOUT_S:g} s"
            )
        self.left(rank)
        size, times = self._times.get(rank, (0, ()))
        watched = self._watched[rank] = WatchedRank(
            hello, client.pid, message, times if size == hello.world_size else ()
        )
        self.facts = {}
        self.stall = None
        client.send(Watched(), [watched.page.fd, watched.far_end.fileno()])

    def left(self, rank: int) -> None:
        """Stop watching a rank that has disconnected."""
        gone = self._watched.pop(rank, None)
        if gone is not None:
            reading = gone.page.read()
            self._times[rank] = gone.world_size, reading.times
            self._last_phases[rank] = reading.phase
            gone.close()
            self.stall = None if self._watched else Stall()

    def rank_times(self) -> dict[int, dict[str, float]]:
        """Return how each rank's recent steps divide into phases, for the health monitor."""
        return {
            rank: times
            for rank, watched in self._watched.items()
            if (times := watched.page.phase_times())
        }

    def between_steps(self) -> list[int]:
        """Return the ranks that are in no step, or were in none when they left."""
        phases = self._last_phases | {
            rank: watched.page.read().phase for rank, watched in self._watched.items()
        }
        return [rank for rank, phase in phases.items() if phase in _BETWEEN_STEPS]

    def obey(self, alarm: Alarm | None, *, is_default: bool = False) -> None:
        """Act on an alarm if it names a rank of this node.

        With `is_default`, which the coordinator passes, also act on an alarm that names no rank.
        """
        if alarm is None or alarm == self._obeyed or self._sounding is not None:
            return
        self._obeyed = alarm
        named = alarm.diagnosis.ranks
        if self.stall is not None and (
            not self._watched.keys().isdisjoint(named) or (is_default and not named)
        ):
            self._sounding = self._sound(alarm)
            self._resume_s = self._clock.monotonic()

    def look(self) -> None:
        """Check all ranks if a check is due, or advance the alarm in progress."""
        try:
            self._look()
        except Exception:  # noqa: BLE001
            # The agent holds the snapshots, and must outlive a fault of the watchdog (I9).
            traceback.print_exc()
            self._sounding = None

    def _look(self) -> None:
        """While the ranks are late, one check asks for samples, and the next one examines them."""
        now_s = self._clock.monotonic()
        if self._sounding is not None:
            if now_s >= self._resume_s:
                self._resume_s = now_s + next(self._sounding, -1.0)  # -1 when it has ended
                self._sounding = None if self._resume_s < now_s else self._sounding
            return
        interval_s = self.patience_s
        since_s = now_s - self._looked_s
        if not self._watched or since_s < interval_s * 0.9:
            return
        self._looked_s = now_s
        ranks = list(self._watched.values())
        for one in ranks:
            one.look(min(since_s, LOOK_GAP * interval_s))
            if one.pause_s is not None:
                self._pause_s = max(one.pause_s, self._pause_s or 0.0)
            if one.warm_up_s is not None:
                self._warm_up_s = max(one.warm_up_s, self._warm_up_s or 0.0)
        idle_s = min(one.idle_s for one in ranks)
        late_s = (
            max(late_after(one.reading.times, self._timeout_s) for one in ranks) if idle_s else 0.0
        )
        if idle_s <= late_s:
            self.stall = None
            self._has_asked = False
            self._sampled_s = 0.0
            for one in ranks:
                one.forget_samples()
        elif self._has_asked:
            self._has_asked = False
            for one in ranks:
                one.examine(now_s)
            self.stall = self._stall(ranks, idle_s)
        elif now_s - self._sampled_s >= min(late_s / 2, MAX_SAMPLE_GAP_S):
            self._has_asked = True
            self._sampled_s = now_s
            for one in ranks:
                one.ask()

    def _stall(self, ranks: Sequence[WatchedRank], idle_s: float) -> Stall | None:
        examined = tuple(one.stall for one in ranks if one.stall is not None)
        if len(examined) < len(ranks):
            return None
        return Stall(
            ranks=examined,
            marks=sum(one.reading.marks for one in ranks),
            idle_s=idle_s if self.stall is None else self.stall.idle_s,
            step=min(one.reading.step for one in ranks),
            world_size=ranks[0].world_size,
            limit_s=max(limit(one.reading.times, self._timeout_s) for one in ranks),
            is_given=self._timeout_s is not None,
            pause_s=self._pause_s,
            warm_up_s=self._warm_up_s,
            transport=ranks[0].transport,
        )

    def _sound(self, alarm: Alarm) -> Generator[float, None, None]:
        """Collect stacks, report the hang and end the workers.

        Yields the seconds to wait between stages.
        """
        ranks = dict(self._watched)
        marks = {rank: one.reading.marks for rank, one in ranks.items()}
        frozen = [one for one in ranks.values() if process_facts(one.pid).state == "T"]
        for one in ranks.values():
            one.page.ask()
            ask_for_stacks(one.pid)
        yield DUMP_WAIT_S
        # Pending signals are handled on SIGCONT; stopping them again while they exit could leave
        # them stopped forever.
        if frozen:
            _send(signal.SIGCONT, *(one.pid for one in frozen))
            yield from self._until_written(frozen)
        # Drop the alarm if a rank has left, or has made progress after all.
        if ranks != self._watched:
            return
        if not frozen and any(one.page.read().marks != marks[rank] for rank, one in ranks.items()):
            return
        own = {rank: one.page.stacks() for rank, one in ranks.items()}
        diagnosis = alarm.diagnosis
        named_first = sorted(own, key=lambda rank: (rank not in diagnosis.ranks, rank))
        stacks = {
            f"rank {rank} (process {ranks[rank].pid})": own[rank] or _silent(ranks[rank].pid)
            for rank in named_first
        }
        first = diagnosis.ranks[0] if diagnosis.ranks else min(ranks)
        if first not in ranks:
            yield END_WAIT_S  # another node reports it, and needs its workers until then
        else:
            if diagnosis.kind in ("frozen", "stuck"):
                diagnosis = yield from self._locate(diagnosis, ranks[first], own[first], stacks)
            text = self._report(replace(alarm, diagnosis=diagnosis), stacks)
            aloud = [one.pid for one in ranks.values() if one.aloud]
            say_for(aloud, f"unbroken: {text}\n{own[first][:MAX_SAID_BYTES]}")
        yield from self._end(diagnosis.ranks)

    def _until_written(self, ranks: Sequence[WatchedRank]) -> Generator[float, None, None]:
        """Wait up to DUMP_WAIT_S for these ranks to dump their stacks.

        On a busy host, they may not be scheduled at once.
        """
        before = [""]
        for _ in range(round(DUMP_WAIT_S / WAKE_S)):
            yield WAKE_S
            now = [one.page.stacks() for one in ranks if self._is_watched(one)]
            if all(now) and now == before:
                return
            before = now

    def _locate(
        self, diagnosis: Diagnosis, rank: WatchedRank, dump: str, stacks: dict[str, str]
    ) -> Generator[float, None, Diagnosis]:
        """Return the diagnosis with the source line at which a stuck or frozen rank stands.

        If the rank waits for its DataLoader, use the line of the loader's worker instead, and add
        those workers' stacks to `stacks`.
        """
        stack = parse_dump(dump)
        found = ""
        if is_in(stack, "/torch/utils/data/dataloader.py"):
            for child in list(filter(_may_load, descendants(rank.pid)))[:MAX_LOADERS]:
                rank.page.ask()
                ask_for_stacks(child)
                yield DUMP_WAIT_S / 2
                if not self._is_watched(rank):
                    break
                text = stacks[f"process {child}, started by rank {rank.rank}"] = (
                    rank.page.stacks() or _silent(child)
                )
                found = found or place_of(loader_work(parse_dump(text)))
        return replace(
            diagnosis,
            place=f"{found}, in a worker of its DataLoader"
            if found
            else diagnosis.place or place_of(stack),
        )

    def _report(self, alarm: Alarm, stacks: Mapping[str, str]) -> str:
        """Save, journal and log the alarm. Returns its text."""
        diagnosis, generation = alarm.diagnosis, self._journal.generation
        summary = f"{diagnosis.text} No progress for {alarm.seconds:.0f} s at step {alarm.step}."
        dump = (
            "\n\n".join([summary, *(f"== {name} ==\n{text}" for name, text in stacks.items())])
            + "\n"
        )
        try:
            where = f"Stacks: {self._folder.keep_stacks(alarm.step, generation, dump)}"
        except (OSError, UnbrokenError) as error:  # safe: they are in our log, and the text says so
            where = f"The stacks are only in the agent's log: {describe(error)}"
        text = f"hang: {summary} {where}"
        late = Late.of(diagnosis, alarm.seconds)
        self.facts = {
            "rank": late.rank,
            "text": text,
            "generation": generation,
            "late": asdict(late),
        }
        facts = asdict(late) | {
            "ranks": list(diagnosis.ranks),
            "reason": text[:MAX_DESCRIPTION_CHARS],
        }
        self._journal.write_events(
            [HANG.record(alarm.step, facts, at={"alarm": self._clock.monotonic()})]
        )
        print(f"{self._clock.utc()} {text}\n{dump}", flush=True)
        return text

    def _end(self, named: Sequence[int]) -> Generator[float, None, None]:
        """End this node's workers, or only the named ones if the others can recover in place."""
        yield from self.rescue()
        others_stay = bool(named) and all(
            one.stays for rank, one in self._watched.items() if rank not in named
        )
        doomed = [one for rank, one in self._watched.items() if rank in named or not others_stay]
        for one in doomed:
            _send(
                HANG_EXIT_CODE
                if process_facts(one.pid).catches(HANG_EXIT_CODE)
                else signal.SIGKILL,
                one.pid,
            )
            _send(signal.SIGCONT, one.pid)
        yield END_WAIT_S
        _send(signal.SIGKILL, *(one.pid for one in doomed if self._is_watched(one)))

    def _is_watched(self, one: WatchedRank) -> bool:
        """False once it has left, even if another process has come in its place."""
        return self._watched.get(one.rank) is one


def _send(sig: int, *pids: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, sig)


def _may_load(pid: int) -> bool:
    """Return False for an idle helper without stacks, such as `multiprocessing`'s fork server."""
    facts = process_facts(pid)
    return facts.catches(DUMP_SIGNAL) or facts.state != "S"


def _silent(pid: int) -> str:
    return (
        "(no stacks: the process does not handle the signal; its state is "
        f"{process_facts(pid).state or 'gone'!r})"
    )
