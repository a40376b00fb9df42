"""One rank's part in a rescue.

The training thread leaves a step record at each boundary. A second thread waits for the agent,
because after a failure the training thread may be blocked in a collective for good. One lock, the
*gate*, keeps them apart: the training thread holds it during a boundary, and passes it before each
update.

There is no rescue once the update has begun, because a dead rank's random state and the code after
its update cannot be reconstructed.

The host therefore waits for the gradients first. Under NCCL it would otherwise begin the update
while the reduction waits for a dead peer.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import msgspec
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from unbroken.agent.client import AgentClient
from unbroken.agent.rescue.record_file import Record, RecordFile, StepPart
from unbroken.core.errors import UnbrokenError, describe
from unbroken.core.limits import CATCH_UP_S, RESCUE_S
from unbroken.core.log import logger
from unbroken.core.messages import Hello, Plan
from unbroken.core.ports import failpoint
from unbroken.core.rescue_messages import Enlist, Give, Given, Held, Hold, Recorded, Rescue
from unbroken.core.step_point import StepPoint
from unbroken.snapshot.capture.reserve import Reserve, reserve_of
from unbroken.training.progress import Counters
from unbroken.training.rescue.boundary import InDoubt
from unbroken.training.rescue.closures import after_gradients
from unbroken.training.rescue.donor import Donor
from unbroken.training.rescue.host import RescueHost
from unbroken.training.rescue.pairing import pair_nodes
from unbroken.training.rescue.recorder import Budget, Recorder
from unbroken.training.rescue.script_groups import AbortHooks, require_intact_groups
from unbroken.training.session.context import RunContext

MAX_REASON_CHARS = 500


class Rescuer:
    """Does nothing until `enlist`, or if the run has no use for a rescue.

    No failure of it ends training (I9).
    """

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._budget = Budget(context.clock)
        self._gate = threading.Condition()
        self._client: _RescueClient | None = None

    def enlist(self, plan: Plan) -> None:
        """Serve the rescues of the planned generation. Call on all ranks."""
        context, config = self._context, self._context.config
        if context.policy.continues:  # the survivors of a failure keep their state anyway
            return
        address = None
        if config.rescue and config.replay is None and config.trial is None:
            try:
                self._client = _RescueClient(
                    context, plan, Recorder(context, self._budget), self._gate
                )
                address = self._client.address
            except (UnbrokenError, OSError) as error:
                logger.warning(
                    f"rank {context.exchange.rank} cannot take part in a rescue: {error}"
                )
        pair, unique_ranks = pair_nodes(context, address)
        if self._client is None:
            return
        self._client.unique_ranks = unique_ranks
        if pair is not None:
            with contextlib.suppress(UnbrokenError):
                self._client.link.send(pair)
                self._client.has_guardian = True

    @contextlib.contextmanager
    def at_boundary(
        self, checkpointer: RescueHost, *, is_resumable: bool, early: bool = False
    ) -> Iterator[None]:
        """Leave a step record, and keep a rescue away from the slots while the block takes a
        snapshot.
        """
        if not self._context.policy.continues:  # such a policy outlives the script's groups
            require_intact_groups(self._context.device)
        with self._gate:
            if self._client is not None and checkpointer.counters.step:
                self._client.record(checkpointer, is_resumable=is_resumable, early=early)
                checkpointer.memory.schedule.charge(self._budget.take_charge())
            try:
                yield
            finally:
                checkpointer.memory.recorded = None
                self._gate.notify_all()

    def forget_boundary(self) -> None:
        """Call before a snapshot outside a boundary, whose state may differ from the
        recorded one.
        """
        with self._gate:
            if self._client is not None:
                self._client.recorder.boundary = None

    def rescue(self) -> None:
        """This rank is failing, or has lost a peer.

        Have the last boundary saved, and wait for that.
        """
        client = self._client
        if client is None or client.pid != os.getpid():
            return
        with self._gate:
            client.has_left = True
            self._gate.notify_all()
        # A rank whose device has failed can give nothing, and must report its error before NCCL's
        # watchdog ends it. Its exit starts the rescue.
        if client.reserve is None or not client.reserve.has_device_failed:
            _await_rescue(self._context)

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
        self, context: RunContext, plan: Plan, recorder: Recorder, gate: threading.Condition
    ) -> None:
        self._context = context
        self._generation = plan.generation
        self.recorder = recorder
        self._gate = gate
        self.pid = os.getpid()
        self.has_guardian = self.has_left = self._has_told = self._is_closed = False
        self._has_seen_update = False
        self.unique_ranks: frozenset[int] = frozenset()
        self.reserve: Reserve | None = None
        self._checkpointer: RescueHost | None = None
        self._counters = Counters()
        self._recorded = StepPoint(-1)
        self._refusal = ""
        self.link = _connect(context)
        try:
            enlisted, fds = self.link.ask(
                Enlist(
                    run_id=plan.run_id,
                    generation=plan.generation,
                    rank=context.exchange.rank,
                    node_ranks=context.nodes.own_ranks,
                ),
                Enlist,
            )
        except BaseException:
            self.link.close()
            raise
        self.address = enlisted.address
        self._file = RecordFile(fds[0])
        self._hook = register_optimizer_step_pre_hook(after_gradients(self._before_update))
        self._abort_hooks = AbortHooks(context.device, partial(_await_rescue, context))
        threading.Thread(target=self._serve, name="unbroken-rescue", daemon=True).start()

    # The training thread

    def record(self, checkpointer: RescueHost, *, is_resumable: bool, early: bool = False) -> None:
        counters = checkpointer.counters
        self._checkpointer = checkpointer
        self._counters = counters
        self._recorded = StepPoint.of(counters.step, early=early)
        self.has_left = False
        self._refusal = ""
        has_seen_update = self._has_seen_update
        if not early:
            self._has_seen_update = False
        wanted = checkpointer.wanted
        milestone = self._context.config.is_milestone(counters.step) or (
            wanted is not None and wanted.milestone
        )
        try:
            self._abort_hooks.refresh()
            if self._context.device.type != "cpu":
                self.reserve = reserve_of(self._context.device)
            if is_resumable:
                # An audit ends with the next update.
                boundary = self.recorder.mark(counters, may_audit=not early)
                checkpointer.memory.outline, record = (
                    boundary.outline,
                    boundary.record(self._generation, milestone=milestone),
                )
                checkpointer.journal_metrics()  # the step will not be repeated
                self._file.write(_as_early(record) if early else record)
                # An update that runs no hook, such as one in a CUDA graph, would not wait for a
                # trailing snapshot.
                if has_seen_update:
                    checkpointer.memory.recorded = boundary
            else:
                self._refuse("the step was skipped because of an anomaly")
        except Exception as error:  # noqa: BLE001  a snapshot reports what is wrong with the state
            self._refuse(_reason(error))
            self._tell_refusal()
        checkpointer.memory.refusal = self._refusal
        if self.has_guardian:
            with contextlib.suppress(UnbrokenError):
                self.link.send(Recorded())

    def close(self, *, keeps_record: bool) -> None:
        self._is_closed = True
        self.recorder.boundary = None
        self._hook.remove()
        self._abort_hooks.remove()
        if not keeps_record:
            self._file.clear()
        self._file.close()
        self.link.close()
        self._gate.notify_all()

    def _refuse(self, reason: str) -> None:
        self.recorder.boundary = None
        self._refusal = reason
        with contextlib.suppress(OSError):
            part = StepPart(
                self._generation, self._recorded.step, refusal=reason, early=self._recorded.early
            )
            self._file.write(Record(b"", msgspec.msgpack.encode(part)))

    def _tell_refusal(self) -> None:
        if not self._has_told and self._context.exchange.rank == 0:
            logger.info(
                f"Step {self._recorded.step} cannot be rescued, so a failure goes back to the "
                f"newest snapshot: {self._refusal}"
            )
        self._has_told = True

    def _before_update(self, *_: Any) -> None:
        if self.pid != os.getpid():
            return
        device = self._context.device
        # Neither a wait nor an audit is allowed.
        if device.type == "cuda" and torch.cuda.is_current_stream_capturing():
            self.recorder.boundary = None
            return
        self._has_seen_update = True
        if self.recorder.boundary is None or self._checkpointer is None:
            return
        if device.type != "cpu" and self._context.exchange.world_size > 1:
            # NCCL returns at once. Without this wait, the update would count as begun while the
            # gradients wait for a dead peer.
            torch.accelerator.current_stream(device).synchronize()
            require_intact_groups(device)  # an abort ends the wait too
        self._checkpointer.memory.before_update()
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
                    self._take_part(self.link.expect(Hold)[0])

    def _take_part(self, hold: Hold) -> None:
        if not self._gate.acquire(timeout=CATCH_UP_S):
            self.link.send(Held(refusal="it is stuck in a snapshot"))
            self._answer_give(None)
            return
        try:
            self._gate.wait_for(lambda: not self._is_about_to_arrive(hold.point), CATCH_UP_S)
            with contextlib.ExitStack() as stack:
                try:
                    if (
                        self._checkpointer is not None
                        and not self._checkpointer.memory.stop_trailing()
                    ):
                        # And could still write into the slot that a rescue would get.
                        raise InDoubt("its snapshot is blocked")
                    if lost := self.unique_ranks.intersection(hold.gone):
                        raise InDoubt(
                            f"the shards of rank {min(lost)} are gone, and no live rank has a "
                            "replica of them"
                        )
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

    def _is_about_to_arrive(self, point: StepPoint) -> bool:
        """Return True if the ranks have finished a step whose boundary this one has yet
        to reach.
        """
        is_behind = self._recorded < point or self._recorded.step < self._counters.step
        return is_behind and not (self.has_left or self._is_closed)

    def _hold(self) -> Donor:
        boundary, checkpointer = self.recorder.boundary, self._checkpointer
        if boundary is None or checkpointer is None:
            raise InDoubt(self._refusal or "its optimizer has begun the next update")
        if checkpointer.integrity.is_suspect(boundary.step):
            raise InDoubt("it is suspected of corrupting data")
        failpoint("rescue.begin")
        return Donor(
            self._context,
            self.link,
            self._recorded,
            boundary.outline,
            checkpointer.replicas,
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


def _connect(context: RunContext) -> AgentClient:
    hello = Hello(role="observer", pid=os.getpid())
    lineage, first_rank = context.config.lineage, context.nodes.first_rank
    return AgentClient.open(
        context.directory, hello, context.clock, start=False, lineage=lineage, first_rank=first_rank
    )


def _await_rescue(context: RunContext) -> None:
    """Have the agent rescue the node's last boundary, and wait until that is over.

    Safe in any thread.
    """
    with contextlib.suppress(UnbrokenError, OSError), contextlib.closing(_connect(context)) as link:
        link.ask(Rescue(), Rescue, RESCUE_S + 1)


def _reason(error: Exception) -> str:
    return (str(error) if isinstance(error, InDoubt) else describe(error))[:MAX_REASON_CHARS]
