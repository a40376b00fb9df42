"""One rank's part in a rescue, which saves the last finished step after a failure.

The training thread leaves a step record at each boundary. A second thread waits for the agent,
because after a failure the training thread may be blocked in a collective for good. If rank 1 dies
in step 9, the agent sends rank 0 these requests:

    Hold     Keep the update from beginning, and verify that the state is still that of step 8
    Give     Write step 8's snapshots: rank 0's own and, from rank 1's record, that of rank 1
    Recall   Report step 9's first batch and loss, for the restart to compare with

A rank that cannot do so answers with a *refusal*, which is the reason as text. One lock, the
*gate*, keeps the two threads apart: the training thread holds it during a boundary, and passes it
before each update.

There is no rescue once the update has begun, because a dead rank's random state and the code after
its update cannot be reconstructed. The host therefore waits for the gradients first. Under NCCL it
would otherwise begin the update while the reduction waits for a dead peer.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import msgspec
import torch

from unbroken.agent.client import AgentClient
from unbroken.agent.rescue.record_file import Record, RecordFile, StepPart
from unbroken.core.errors import UnbrokenError, describe
from unbroken.core.interpreter.meter import METER, unmetered
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.limits import CATCH_UP_S, FORWARD_WAIT_S, RESCUE_S
from unbroken.core.log import logger
from unbroken.core.ports import COST_CLOCK, failpoint
from unbroken.core.protocol.messages import Plan
from unbroken.core.protocol.rescue_messages import (
    Enlist,
    Give,
    Given,
    Held,
    Hold,
    Recall,
    Recalled,
    Recorded,
    Rescue,
)
from unbroken.core.restarts.failures import HEARSAY
from unbroken.diagnosis.errors import kind_of_exception
from unbroken.snapshot.capture.reserve import Reserve, reserve_of
from unbroken.snapshot.capture.streams import enter_side_thread, sleep_until_done
from unbroken.training.connections import Connections
from unbroken.training.live_state import LiveState
from unbroken.training.optimizer_hooks import Switch, before_each_step
from unbroken.training.progress import Counters
from unbroken.training.rescue.boundary import InDoubt
from unbroken.training.rescue.budget import Budget
from unbroken.training.rescue.closures import after_gradients
from unbroken.training.rescue.data_writes import watch_data
from unbroken.training.rescue.donor import Donor
from unbroken.training.rescue.first_results import FirstResults
from unbroken.training.rescue.pairing import Pairing, pair_nodes
from unbroken.training.rescue.recorder import Recorder
from unbroken.training.rescue.script_groups import AbortHooks, require_intact_groups
from unbroken.training.settings import RunSettings
from unbroken.training.snapshots.snapshotter import Snapshotter
from unbroken.training.snapshots.trailing import NO_RECORD, BoundaryRecord

MAX_REASON_CHARS = 500
POLL_S = 0.01

SKIPPED = "the step was skipped because of an anomaly"
TOO_SHORT = "steps this short are cheaper to repeat than to record"


class Protected(NamedTuple):
    """The parts of a session that a rescue uses.

    Attributes:
        is_suspect: Returns True if this rank's state of a step may be corrupt.
        flush_metrics: Journals the metrics of the last step, which a rescue does not repeat.
        first_results: The results of the step in progress, if the driver keeps them.
    """

    counters: Counters
    snapshots: Snapshotter
    is_suspect: Callable[[int], bool]
    flush_metrics: Callable[[], None]
    first_results: FirstResults | None = None


class Rescuer:
    """Writes a session's step records, and answers the agent when it asks for a rescue.

    It does nothing until `enlist`, or if the run has no use for a rescue.

    No failure of it ends training (I9).
    """

    def __init__(self, connections: Connections, live: LiveState) -> None:
        self._connections = connections
        self._live = live
        self._budget = Budget(COST_CLOCK)
        self._first_step = self._last_step = 0
        self._gate = threading.Condition()
        self._client: _RescueClient | None = None

    def enlist(self, settings: RunSettings, plan: Plan) -> None:
        """Serve the rescues of the planned generation. Call on all ranks."""
        config = settings.config
        connections = self._connections
        if settings.policy.continues:  # the survivors of a failure keep their state anyway
            return
        self._first_step, self._last_step = plan.first_step, plan.step
        is_sharded = self._live.state.is_sharded
        self._budget.has_replicas = connections.exchange.world_size > 1 and not is_sharded
        address = None
        if config.rescue and not config.is_rehearsal:
            recorder = Recorder(self._live, COST_CLOCK, self._budget)
            try:
                self._client = _RescueClient(settings, connections, plan, recorder, self._gate)
                address = self._client.address
            except (UnbrokenError, OSError) as error:
                logger.warning(
                    f"rank {connections.exchange.rank} cannot take part in a rescue: {error}"
                )
        pairing = pair_nodes(connections, self._live, address)
        if self._client is not None:
            self._client.use_pairing(pairing)

    @contextlib.contextmanager
    def at_boundary(
        self,
        protected: Protected,
        *,
        is_milestone: bool,
        is_resumable: bool,
        is_short: bool,
        early: bool,
        for_snapshot: bool = False,
    ) -> Iterator[BoundaryRecord]:
        """Leave a step record, and keep a rescue away from the slots while the block uses them.

        Args:
            is_resumable: False if no restart could resume here, as after a skipped step.
            is_short: Some rank cannot afford records. None makes one then, because a rescue needs
                those of all ranks.
            early: The record is for an early snapshot, before the step's evaluation or save.
            for_snapshot: A trailing snapshot needs the record, even while the budget pauses
                records.
        """
        budget = self._budget
        with self._gate:
            record = NO_RECORD
            if self._client is not None and protected.counters.step > self._first_step:
                if not early:
                    budget.stepped(max(1, protected.counters.step - self._last_step))
                    self._last_step = protected.counters.step
                is_short = is_short or budget.are_steps_short
                refusal = TOO_SHORT if is_short else ""
                record = self._client.record(
                    protected,
                    refusal if is_resumable else SKIPPED,
                    is_milestone=is_milestone,
                    early=early,
                    for_snapshot=for_snapshot,
                )
                record = record._replace(
                    cost_s=budget.take_charge(), is_short=budget.are_steps_short
                )
            try:
                yield record
            finally:
                self._gate.notify_all()

    def forget_boundary(self) -> None:
        """Call before a snapshot outside a boundary, whose state may differ from the
        recorded one.
        """
        with self._gate:
            if self._client is not None:
                self._client.recorder.forget()

    def rescue(self, error: BaseException | None = None) -> None:
        """This rank is failing with `error`, if that is known, or has lost a peer.

        Have the last boundary saved, and wait for that.
        """
        client = self._client
        if client is None or client.pid != os.getpid():
            return
        with self._gate:
            client.has_left = True
            client.has_lost_peer |= isinstance(error, Exception) and (
                kind_of_exception(error) in HEARSAY
            )
            self._gate.notify_all()
        # A rank whose device has failed can give nothing, and must report its error before NCCL's
        # watchdog ends it. Its exit starts the rescue.
        if client.reserve is None or not client.reserve.has_device_failed:
            client.await_rescue()

    def resign(self, *, has_failed: bool = False) -> None:
        """Leave the generation. The step record stays only after a failure."""
        client = self._client
        self._client = None
        if client is not None and client.pid == os.getpid():
            with self._gate:
                client.close(keeps_record=has_failed)


class _RescueClient:
    """The connection, the record file and the thread of one generation."""

    def __init__(
        self,
        settings: RunSettings,
        connections: Connections,
        plan: Plan,
        recorder: Recorder,
        gate: threading.Condition,
    ) -> None:
        self._settings = settings
        self._connections = connections
        self._generation = plan.generation
        self.recorder = recorder
        self._gate = gate
        self.pid = os.getpid()
        self.has_left = False  # the training thread has failed since the last boundary
        self.has_lost_peer = False  # with an error that another rank's failure explains
        self._has_guardian = False  # another node keeps our records; see `pairing.py`
        self._has_told = False
        self._is_closed = False
        self._has_seen_update = False
        self._unique_ranks: frozenset[int] = frozenset()
        self.reserve: Reserve | None = None
        self._protected: Protected | None = None
        self._counters = Counters()
        self._recorded = StepPoint(-1)
        self._refusal = ""
        self.link = self._connect()
        try:
            enlisted, fds = self.link.ask(
                Enlist(
                    run_id=plan.run_id,
                    generation=plan.generation,
                    rank=connections.exchange.rank,
                    node_ranks=connections.nodes.own_ranks,
                ),
                Enlist,
            )
        except BaseException:
            self.link.close()
            raise
        self.address = enlisted.address
        self._file = RecordFile(fds[0])
        self._watching = Switch()
        self._data_hook = watch_data()
        self._hook = before_each_step(after_gradients(self._before_update), self._watching)
        self._abort_hooks = AbortHooks(settings.device, self.await_rescue)
        threading.Thread(target=self._serve, name="unbroken-rescue", daemon=True).start()

    def await_rescue(self) -> None:
        """Have the agent rescue the node's last boundary, and wait for that. Safe in any thread."""
        with (
            contextlib.suppress(UnbrokenError, OSError),
            contextlib.closing(self._connect()) as link,
        ):
            link.ask(Rescue(), Rescue, RESCUE_S + 1)

    def _connect(self) -> AgentClient:
        return AgentClient.observe(
            self._settings.directory,
            self._settings.config.lineage,
            self._connections.nodes.first_rank,
            self._settings.clock,
        )

    # The training thread

    def use_pairing(self, pairing: Pairing) -> None:
        self._unique_ranks = pairing.unique_ranks
        if pairing.pair is not None:
            with contextlib.suppress(UnbrokenError):
                self.link.send(pairing.pair)
                self._has_guardian = True

    def record(
        self,
        protected: Protected,
        refusal: str,
        *,
        is_milestone: bool,
        early: bool,
        for_snapshot: bool,
    ) -> BoundaryRecord:
        """Write the step record, or only the `refusal` if there is one."""
        self._protected = protected
        self._counters = protected.counters
        self._recorded = StepPoint.of(self._counters.step, early=early)
        self.has_left = False
        self._refusal = ""
        self._watching.is_on = refusal != TOO_SHORT
        outline = None
        try:
            self._abort_hooks.refresh()
            if self._settings.device.type != "cpu":
                self.reserve = reserve_of(self._settings.device)
            if not refusal:
                # An audit ends with the next update, so none may begin before an evaluation.
                boundary = self.recorder.mark(
                    self._counters, may_audit=not early, for_snapshot=for_snapshot
                )
                record = boundary.record(self._generation, milestone=is_milestone)
                outline = boundary.outline
                protected.flush_metrics()
                self._file.write(_as_early(record) if early else record)
            else:
                self._refuse(refusal)
        except Exception as error:  # noqa: BLE001  a snapshot reports what is wrong with the state
            self._refuse(_reason(error))
            self._tell_refusal()
        if self._has_guardian:
            with contextlib.suppress(UnbrokenError):
                self.link.send(Recorded())

        # An update that runs no hook, such as one in a CUDA graph, would not wait for a trailing
        # snapshot.
        to_trail = self.recorder.boundary if self._has_seen_update else None
        if not early:
            self._has_seen_update = False
        pause = "" if refusal else self.recorder.pause
        return BoundaryRecord(
            outline,
            to_trail,
            self._refusal or pause,
            is_left_out=bool(pause) and not for_snapshot,
            unpaid_s=self.recorder.unpaid_s if pause and for_snapshot else 0.0,
        )

    def close(self, *, keeps_record: bool) -> None:
        self._is_closed = True
        self.recorder.forget()
        self._hook.remove()
        self._data_hook.undo()
        self._abort_hooks.remove()
        if not keeps_record:
            self._file.clear()
        self._file.close()
        self.link.close()
        self._gate.notify_all()

    def _refuse(self, reason: str) -> None:
        self.recorder.forget()
        self._refusal = reason
        with contextlib.suppress(OSError):
            part = StepPart(
                self._generation, self._recorded.step, refusal=reason, early=self._recorded.early
            )
            self._file.write(Record(b"", msgspec.msgpack.encode(part)))

    def _tell_refusal(self) -> None:
        if not self._has_told and self._connections.exchange.rank == 0:
            logger.info(
                "A failure will repeat the steps since the newest snapshot, as seen at step "
                f"{self._recorded.step}: {self._refusal}"
            )
        self._has_told = True

    def _before_update(self, *_: Any) -> None:
        if self.pid != os.getpid():
            return
        device = self._settings.device
        # While a CUDA graph is being captured, neither a wait nor an audit is allowed.
        if device.type == "cuda" and torch.cuda.is_current_stream_capturing():
            self.recorder.forget()
            return
        self._has_seen_update = True
        if self.recorder.boundary is None or self._protected is None:
            return
        if device.type != "cpu" and self._connections.exchange.world_size > 1:
            # NCCL returns at once. Without this wait, the update would count as begun while the
            # gradients wait for a dead peer.
            unmetered(sleep_until_done)(device)
            require_intact_groups(device)  # an abort ends the wait too
        METER.stall(self._protected.snapshots.before_update)
        with self._gate:
            try:
                self.recorder.update_begins()
            except Exception as error:  # noqa: BLE001  the audit is repeated at the next boundary
                logger.debug(f"the audit of a step record failed: {describe(error)}")

    # The rescue thread

    def _serve(self) -> None:
        # The agent has gone, or the link was closed.
        with contextlib.suppress(UnbrokenError, OSError, ValueError):
            while not self._is_closed:
                with contextlib.suppress(TimeoutError):
                    request, _ = self.link.expect((Hold, Recall))
                    if isinstance(request, Hold):
                        self._take_part(request)
                    else:
                        self.link.send(self._recall())

    def _recall(self) -> Recalled:
        """Return the first results of the interrupted step, for the restart to compare with."""
        protected, device = self._protected, self._settings.device
        results = None if protected is None else protected.first_results
        if protected is None or results is None or not results.is_watching:
            return Recalled()
        try:
            if device.type != "cpu":
                enter_side_thread(device)
            pause = threading.Event()  # the gate may be held for a whole snapshot
            for _ in range(round(FORWARD_WAIT_S / POLL_S)):
                if self.has_left or self._is_closed or results.has_begun_backward:
                    break
                pause.wait(POLL_S)
            step, partial = results.recall(self._connections.exchange.rank)
            require_intact_groups(device)  # an aborted collective returns garbage
        except Exception as error:  # noqa: BLE001  such as an error of the device
            logger.debug(f"the interrupted step's results cannot be read: {describe(error)}")
            return Recalled()
        # A batch that has given no loss may be the cause of this rank's error, and a restart may
        # well read it correctly.
        is_batch_sound = bool(partial.batch) and (self.has_lost_peer or not self.has_left)
        if protected.is_suspect(protected.counters.step) or not (partial.loss or is_batch_sound):
            return Recalled()
        return Recalled(step=step, results=partial)

    def _take_part(self, hold: Hold) -> None:
        """Keep the update from beginning, verify the state, and write the requested snapshots."""
        if not self._gate.acquire(timeout=CATCH_UP_S):
            self.link.send(Held(refusal="it is stuck in a snapshot"))
            self._answer_give(None)
            return
        try:
            self._gate.wait_for(lambda: not self._is_about_to_arrive(hold.point), CATCH_UP_S)
            with contextlib.ExitStack() as stack:
                try:
                    self._require_rescuable(hold)
                    # The boundary has waited for the training stream, which may be blocked now.
                    if self.reserve is not None:
                        stack.enter_context(self.reserve.use())
                    donor = self._hold()
                except Exception as error:  # noqa: BLE001  such as an error of the device
                    self.link.send(Held(refusal=_reason(error)))
                else:
                    self.link.send(Held(step=self._recorded.step, early=self._recorded.early))
                    self._answer_give(donor)
                    return
        finally:
            self._gate.release()
        self._answer_give(None)

    def _require_rescuable(self, hold: Hold) -> None:
        # A blocked copy could still write into the slot that a rescue would get.
        if self._protected is not None and not self._protected.snapshots.stop_trailing():
            raise InDoubt("its snapshot is blocked")
        if lost := self._unique_ranks.intersection(hold.gone):
            raise InDoubt(
                f"the shards of rank {min(lost)} are gone, and no live rank has a replica of them"
            )

    def _is_about_to_arrive(self, point: StepPoint) -> bool:
        """Return True if this rank is still on its way to the boundary of a finished step."""
        is_behind = self._recorded < point or self._recorded.step < self._counters.step
        return is_behind and not (self.has_left or self._is_closed)

    def _hold(self) -> Donor:
        boundary = self.recorder.boundary
        protected = self._protected
        if boundary is None or protected is None:
            raise InDoubt(self._refusal or "its weights were being updated")
        if protected.is_suspect(boundary.step):
            raise InDoubt("it is suspected of corrupting data")
        failpoint("rescue.begin")
        return Donor(
            self._connections.exchange,
            self.recorder.live.differences,
            self.link,
            self._recorded,
            boundary.outline,
            protected.snapshots.replicas,
            *boundary.verify(),
        )

    def _answer_give(self, donor: Donor | None) -> None:
        give, fds = self.link.expect(Give, RESCUE_S)
        if not give.ranks:
            return
        files = [RecordFile(fd) for fd in fds]
        try:
            _give(donor, give, files)
        except Exception as error:  # noqa: BLE001  such as an error of the device
            self.link.send(Given(refusal=_reason(error)))
        else:
            self.link.send(Given())
        finally:
            for file in files:
                file.close()


def _as_early(record: Record) -> Record:
    part = msgspec.structs.replace(record.step_part(), early=True, milestone=False)
    return Record(record.outline, msgspec.msgpack.encode(part))


def _give(donor: Donor | None, give: Give, files: Sequence[RecordFile]) -> None:
    for rank, file in zip(give.ranks, files, strict=True):
        record = file.read()
        if donor is None or record is None or record.step_part().point != donor.point:
            raise InDoubt(f"the step record of rank {rank} has changed")
        donor.give(rank, record, give.elsewhere)


def _reason(error: Exception) -> str:
    return (str(error) if isinstance(error, InDoubt) else describe(error))[:MAX_REASON_CHARS]
