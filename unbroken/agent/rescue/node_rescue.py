"""Rescue the last boundary on one node.

A rescue begins when a worker disconnects without withdrawing its step record, before the watchdog
ends a hung job, and when a failing rank or the launcher asks for one. Each node acts on its own:

1. The newest step record names the boundary.
2. The live ranks hold their optimizers back, and check that they still have that boundary's state.
3. Each is a *donor*: it writes its own snapshot, and those of absent ranks whose replica it is.
4. They say what they have computed of the interrupted step. The restart is compared with that.

On several nodes, those with the same state form a ring (`guardian.py`). This node keeps the step
records of its *ward*, and stands in for the ward's ranks that have no donor there. This node's
*guardian* does the same for it. The `Guardian` object serves both directions.

The results are ordinary slots. They are restored only if all nodes have written the same step (I5),
so the nodes need not agree on anything. A rescue does not harm a job that goes on, and never
overwrites a rank's newest snapshot.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec import Struct, structs

from unbroken.agent.node_memory import NodeMemory
from unbroken.agent.rescue.donors import assign
from unbroken.agent.rescue.record_file import RecordFile, StepPart
from unbroken.agent.server import Client, Server
from unbroken.agent.watchdog import EventSink
from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.events import NOT_RESCUED, RESCUED
from unbroken.core.journal.interrupted import MAX_RANKS, PartialStep, interrupted_event
from unbroken.core.journal.records import EventRecord
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.limits import FORWARD_WAIT_S, RESCUE_ANSWER_S, RESCUE_S, WARD_SILENT_S
from unbroken.core.ports import Clock
from unbroken.core.protocol.messages import Message, NeedSlots, Slots
from unbroken.core.protocol.rescue_messages import (
    Borrow,
    Enlist,
    Give,
    Given,
    Held,
    Hold,
    Pair,
    Recall,
    Recalled,
    Recorded,
    Rescue,
)
from unbroken.snapshot.slot_table import SlotTable
from unbroken.snapshot.slots import Slot

if TYPE_CHECKING:  # a single node does not load the HTTP server
    from unbroken.agent.rescue.guardian import Guardian, WardQuestion

POLL_S = 0.01

_NOTHING = StepPoint(-1)
_SILENT = f"it did not answer within {RESCUE_ANSWER_S:g} s. Its process or its device is blocked"

Reply = TypeVar("Reply", Held, Given)


class NodeRescue:
    """Collects one node's snapshot from its live ranks after a failure.

    Only the event loop uses it. It never blocks: a rescue is a generator that `turn` resumes.
    """

    def __init__(
        self,
        server: Server,
        table: SlotTable,
        memory: NodeMemory,
        journal: EventSink,
        clock: Clock,
        *,
        slots_changed: Callable[[], None],
    ) -> None:
        self._server = server
        self._table = table
        self._memory = memory
        self._journal = journal
        self._clock = clock
        self._slots_changed = slots_changed
        self._run_id = ""
        self._generation = -1
        self._ranks: tuple[int, ...] = ()
        self._files: dict[int, RecordFile] = {}
        self._rescuers: dict[int, Client] = {}  # the connection of each live rank's rescue thread
        self._replies: dict[int, Held | Given] = {}
        self._recalled: dict[int, Recalled] = {}
        self._guardian: Guardian | None = None
        self._running: Iterator[None] | None = None
        self._waiting: list[Client] = []
        self._tried = _NOTHING
        self._left_out: Sequence[int] | None = ()  # the ranks without a donor; None until known
        self._gone: tuple[int, ...] = ()  # the ranks that the launcher has reported as dead
        self.answers: dict[type[Struct], Callable[[Client, Any], None]] = {
            Enlist: self._enlist,
            Pair: self._pair,
            Recorded: self._recorded,
            Rescue: self._requested,
            Held: self._replied,
            Given: self._replied,
            Recalled: self._take_recalled,
            Borrow: self._borrow,
        }

    def start(self) -> None:
        """Begin a rescue, unless one is running or the newest boundary has been tried."""
        if self._running is not None or self._generation != self._journal.generation:
            return
        point = max((record.point for record in self._read(self._files).values()), default=_NOTHING)
        if point > self._tried:
            self._tried = point
            self._left_out = None
            self._running = self._rescue(point)

    def wait(self) -> Iterator[float]:
        """Begin a rescue, and yield seconds to wait until it is over."""
        self.start()
        while self._running is not None:
            yield POLL_S

    def dismiss(self, client: Client) -> None:
        """Drop a live rank's main connection.

        Its rescue thread stays, because the coordinator may have been lost with its ranks.
        """
        rescuer = self._rescuers.pop(client.rank, None)
        self._server.drop(client)
        if rescuer is not None:
            self._rescuers[client.rank] = rescuer

    def left(self, client: Client) -> None:
        """Handle a connection that has closed."""
        # Loader workers inherit a rank's sockets. Only the rank's main connection is certain to end
        # with its process.
        for rank, rescuer in list(self._rescuers.items()):
            if rescuer is client or (rank == client.rank and rescuer.pid == client.pid):
                del self._rescuers[rank]
        if client.rank in self._files and self._files[client.rank].read() is not None:
            self.start()

    def turn(self) -> None:
        """Advance the rescue in progress. Call at every turn of the event loop."""
        is_asked = self._guardian is not None and self._guardian.is_asked
        try:
            if is_asked:
                self.start()
            if self._running is not None:
                next(self._running)
        except StopIteration:
            self._running = None
        except Exception:  # noqa: BLE001  the job restarts from its newest snapshot (I9)
            traceback.print_exc()
            self._running = None
        if self._guardian is not None and is_asked:
            self._guardian.tell(self._left_out if self._running else self._left_out or ())
        while self._waiting and self._running is None:
            self._server.send(self._waiting.pop(), Rescue())

    def close(self) -> None:
        """Forget the generation."""
        for file in self._files.values():
            file.close()
        if self._guardian is not None:
            self._guardian.close()
        self._files = {}
        self._rescuers = {}
        self._guardian = None
        self._running = None
        self._tried = _NOTHING
        self._left_out = ()
        self._gone = ()

    # The procedure

    def _rescue(self, point: StepPoint) -> Iterator[None]:
        began_s = self._clock.monotonic()
        yield from self._save(point, began_s)
        self._left_out = self._left_out or ()  # a guardian need not wait for the rest
        yield from self._journal_interrupted_step(began_s)

    def _journal_interrupted_step(self, began_s: float) -> Iterator[None]:
        asked = [rank for rank in self._rescuers if rank < MAX_RANKS]
        recalled = self._recalled = {}
        for rank in asked:
            self._send(rank, Recall())
        yield from self._until(
            lambda: all(rank in recalled or rank not in self._rescuers for rank in asked),
            min(self._clock.monotonic() + 2 * FORWARD_WAIT_S, began_s + RESCUE_S),
        )
        by_step: dict[int, list[PartialStep]] = {}
        for _, reply in sorted(recalled.items()):
            if reply.results is not None:
                by_step.setdefault(reply.step, []).append(reply.results)
        if by_step:
            self._journal.write_events([interrupted_event(*one) for one in sorted(by_step.items())])

    def _save(self, point: StepPoint, began_s: float) -> Iterator[None]:
        """Have the live ranks write the snapshots of `point`, and journal the result.

        `Hold` stops their optimizers, `assign` chooses the donors, and `Give` has them write. If
        any rank has no donor, nothing is written. An empty `Give` only lets a rank go on.
        """
        guardian = (
            self._guardian if self._guardian is not None and self._guardian.is_paired else None
        )
        if guardian is None and not self._lacking(self._ranks, point):
            return
        question = None if guardian is None else guardian.ask_ward()

        held: dict[int, Held] = {}
        hold = Hold(step=point.step, early=point.early, gone=self._gone)
        yield from self._ask(
            {rank: (hold, []) for rank in self._rescuers}, Held, held, began_s + RESCUE_ANSWER_S
        )
        has_lost_rank = len(held) < len(self._ranks)
        held |= {rank: Held(refusal=_SILENT) for rank in self._rescuers.keys() - held.keys()}
        # The ranks may have been just before a boundary.
        point = self._tried = max([point, *(one.point for one in held.values())])
        yield from self._until(lambda: not self._is_copying(point), began_s + RESCUE_ANSWER_S)
        files = dict(self._files)
        needed = self._lacking(self._ranks, point)
        donors, left_out = assign(point, needed, self._read(files), held)

        # Leave the ranks without a donor to the guardian, add those that the ward leaves to this
        # node, and assign again.
        self._left_out = for_guardian = [] if guardian is None else list(left_out)
        if guardian is not None and question is not None:
            yield from self._until_answered(guardian, question, began_s)
            adopted = self._adopted(guardian, question)
            files |= {rank: guardian.kept[rank] for rank in adopted if rank in guardian.kept}
            needed = [rank for rank in needed if rank not in for_guardian] + self._lacking(
                adopted, point
            )
            donors, left_out = assign(point, needed, self._read(files), held)

        given: dict[int, Given] = {}
        orders = (
            {} if left_out else {donor: tuple(ranks) for donor, ranks in donors.items() if ranks}
        )
        for rank in self._rescuers.keys() - orders.keys():
            self._send(rank, Give())
        requests = {
            donor: (
                Give(ranks=ranks, elsewhere=tuple(for_guardian)),
                [files[rank].fd for rank in ranks],
            )
            for donor, ranks in orders.items()
        }
        yield from self._ask(requests, Given, given, began_s + RESCUE_S)
        self._slots_changed()

        reasons = [*left_out.values(), *self._why_not_given(orders, given, point)]
        stood_in_for = sorted(
            rank for donor, ranks in orders.items() for rank in ranks if rank != donor
        )
        has_lost_rank |= any(rank not in self._ranks for rank in needed)
        # Only node 0, and nodes with a lost rank or a refusal, journal the result. The other nodes
        # would all say the same.
        if (needed or reasons) and (
            0 in self._ranks or has_lost_rank or any(one.refusal for one in given.values())
        ):
            self._journal.write_events([self._event(point, reasons, stood_in_for, began_s)])

    def _ask(
        self,
        requests: Mapping[int, tuple[Message, list[int]]],
        kind: type[Reply],
        replies: dict[int, Reply],
        deadline_s: float,
    ) -> Iterator[None]:
        """Send to the rescue threads, and fill in the replies of those that answer in time."""
        self._replies.clear()
        for rank, (message, fds) in requests.items():
            self._send(rank, message, fds)
        yield from self._until(
            lambda: all(rank in self._replies or rank not in self._rescuers for rank in requests),
            deadline_s,
        )
        replies |= {rank: reply for rank, reply in self._replies.items() if isinstance(reply, kind)}

    def _send(self, rank: int, message: Message, fds: Sequence[int] = ()) -> None:
        if rank in self._rescuers:
            self._server.send(self._rescuers[rank], message, fds)

    def _until(self, is_done: Callable[[], bool], deadline_s: float) -> Iterator[None]:
        while not is_done() and self._clock.monotonic() < deadline_s:
            yield

    def _until_answered(
        self, guardian: Guardian, question: WardQuestion, began_s: float
    ) -> Iterator[None]:
        def is_known() -> bool:
            # Do not wait for a ward whose ranks the launcher has already reported as dead.
            is_lost = bool(self._gone) and guardian.kept.keys() <= set(self._gone)
            return is_lost or question.is_alive or question.left_out.done()

        yield from self._until(is_known, began_s + WARD_SILENT_S)
        if question.is_alive:
            yield from self._until(question.left_out.done, began_s + 2 * RESCUE_ANSWER_S)

    def _adopted(self, guardian: Guardian, question: WardQuestion) -> Sequence[int]:
        """Return the ward's ranks that this node must stand in for: all of them if it is lost."""
        told = question.left_out.result() if question.left_out.done() else None
        if told is not None:
            return told
        return sorted(guardian.kept)

    def _why_not_given(
        self, orders: Mapping[int, Sequence[int]], given: Mapping[int, Given], point: StepPoint
    ) -> Iterator[str]:
        for donor, ranks in orders.items():
            if donor in given and given[donor].refusal:
                yield f"rank {donor}: {given[donor].refusal}"
            elif self._lacking(ranks, point):
                yield f"rank {donor} " + (
                    f"did not finish within {RESCUE_S:g} s"
                    if donor in self._rescuers
                    else "ended during the rescue"
                )

    def _event(
        self, point: StepPoint, reasons: Sequence[str], stood_in_for: list[int], began_s: float
    ) -> EventRecord:
        seconds = round(self._clock.monotonic() - began_s, 3)
        if reasons:
            return NOT_RESCUED.record(point.step, {"reason": reasons[0], "seconds": seconds})
        return RESCUED.record(point.step, {"stood_in_for": stood_in_for, "seconds": seconds})

    def _read(self, files: Mapping[int, RecordFile]) -> dict[int, StepPart]:
        parts = {
            rank: record.step_part()
            for rank, file in files.items()
            if (record := file.read()) is not None
        }
        return {rank: part for rank, part in parts.items() if part.generation == self._generation}

    def _slots_of(self, rank: int, point: StepPoint) -> list[Slot]:
        wanted = self._generation, point.step, rank
        return [
            slot
            for slot in self._table.slots_of(rank)
            if slot.stamp[:3] == wanted and slot.point == point
        ]

    def _lacking(self, ranks: Sequence[int], point: StepPoint) -> list[int]:
        return [
            rank for rank in ranks if not any(slot.is_ready for slot in self._slots_of(rank, point))
        ]

    def _is_copying(self, point: StepPoint) -> bool:
        """Return True while a live rank is copying this step from its accelerator in the
        background.
        """
        return any(
            slot.state == "writing"
            for rank in self._rescuers
            for slot in self._slots_of(rank, point)
        )

    # Answers

    def _enlist(self, client: Client, message: Enlist) -> None:
        """Register a rank's rescue thread, and send it the file for its step records."""
        # Compare the run too: in a replaced folder, the generation's number may be the same.
        if (message.run_id, message.generation) != (self._run_id, self._generation):
            self.close()
            self._table.end_loans()
            self._run_id = message.run_id
            self._generation = message.generation
            self._ranks = message.node_ranks
        if self._guardian is None and (access := self._memory.peer_access) is not None:
            from unbroken.agent.rescue.guardian import Guardian

            self._guardian = Guardian(*access, self._server.wake)
        if message.rank not in self._files:
            self._files[message.rank] = RecordFile.create(message.rank)
        self._rescuers[message.rank] = client
        address = None if self._guardian is None else self._guardian.address
        client.send(structs.replace(message, address=address), [self._files[message.rank].fd])

    def _pair(self, client: Client, message: Pair) -> None:
        self._rank_of(client)
        if self._guardian is not None and not self._guardian.is_paired:
            self._guardian.pair(message)

    def _recorded(self, client: Client, message: Recorded) -> None:
        for rank, rescuer in self._rescuers.items():
            if (
                rescuer is client
                and self._guardian is not None
                and (record := self._files[rank].read()) is not None
            ):
                self._guardian.forward(rank, record)

    def _requested(self, client: Client, message: Rescue) -> None:
        self._gone = message.gone or self._gone
        self.start()
        self._waiting.append(client)

    def _replied(self, client: Client, message: Held | Given) -> None:
        self._replies |= {
            rank: message for rank, rescuer in self._rescuers.items() if rescuer is client
        }

    def _take_recalled(self, client: Client, message: Recalled) -> None:
        for rank, rescuer in self._rescuers.items():
            if rescuer is client:
                self._recalled[rank] = message

    def _borrow(self, client: Client, message: Borrow) -> None:
        """Give a donor the slots into which it writes the snapshot of `message.rank`."""
        self._rank_of(client)
        if self._running is None:
            raise UnbrokenError("the rescue is over")
        request = NeedSlots(
            size_bytes=message.size_bytes,
            num=message.num,
            frozen=message.frozen,
            keeps_copies=self._table.keeps_copies,
        )
        slots = (
            self._table.give(message.rank, request)
            if message.frozen
            else [self._table.lend(message.rank, request)]
        )
        client.send(
            Slots(sizes=tuple(slot.size_bytes for slot in slots)), [slot.fd for slot in slots]
        )

    def _rank_of(self, client: Client) -> int:
        for rank, rescuer in self._rescuers.items():
            if rescuer is client:
                return rank
        raise UnbrokenError("only the rescue thread of a rank may ask this")
