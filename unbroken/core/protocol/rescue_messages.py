"""Messages of a rescue, between a node's agent and its ranks.

`agent/rescue` describes the procedure.

- A rank's rescue thread has a connection of its own, which it opens with `Enlist`.
- Anyone may send `Rescue`. It is echoed when the rescue is over.
- The agent then sends `Hold` -> `Held` and `Give` -> `Given` to the rescue threads, which ask
  `Borrow` -> `Slots` in between.
- At the end it sends `Recall` -> `Recalled`, even if no snapshot was needed.
"""

from __future__ import annotations

from msgspec import Struct

from unbroken.core.journal.interrupted import PartialStep
from unbroken.core.journal.step_point import StepPoint

Address = tuple[str, int]


class Enlist(Struct, frozen=True, kw_only=True, tag="enlist"):
    """A rank's offer to take part in rescues.

    This connection serves a rescue for `rank`. The echo carries the descriptor of the rank's step
    record.

    Attributes:
        node_ranks: The ranks of this node.
        address: In the echo: where the agent takes the step records of another node, if the job has
            several.
    """

    run_id: str
    generation: int
    rank: int
    node_ranks: tuple[int, ...]
    address: Address | None = None


class Pair(Struct, frozen=True, kw_only=True, tag="pair"):
    """Tell an agent to send its step records to the node `guardian`, and keep those of `ward`.

    Both nodes hold replicas of this node's state.
    """

    guardian: Address
    ward: Address


class Recorded(Struct, frozen=True, kw_only=True, tag="recorded"):
    """The rank has written a step record. Sent only if its node has a guardian."""


class Rescue(Struct, frozen=True, kw_only=True, tag="rescue"):
    """The job has failed: save the last boundary from the ranks that are alive.

    `gone` are ranks that are known to be dead.
    """

    gone: tuple[int, ...] = ()


class Hold(Struct, frozen=True, kw_only=True, tag="hold"):
    """Keep the optimizer from running, and check that the live state is that of the boundary of
    `step` or a later one.

    Attributes:
        gone: Ranks that are known to be dead. If one has no replica, the rescue cannot succeed.
    """

    step: int
    gone: tuple[int, ...] = ()
    early: bool = False

    @property
    def point(self) -> StepPoint:
        return StepPoint.of(self.step, early=self.early)


class Held(Struct, frozen=True, kw_only=True, tag="held"):
    """A rank's reply to `Hold`.

    The rank holds the boundary of `step`, or else `refusal` says why not.
    """

    step: int = -1
    refusal: str = ""
    early: bool = False

    @property
    def point(self) -> StepPoint:
        return StepPoint.of(self.step, early=self.early)


class Give(Struct, frozen=True, kw_only=True, tag="give"):
    """Ask a rank to write the snapshots of `ranks`, and then to let training go on.

    The message carries their step records. If `ranks` is empty, it has no reply.

    Attributes:
        elsewhere: The ranks of this node that another node stands in for. Their shares of the
            replicated state fall to the others.
    """

    ranks: tuple[int, ...] = ()
    elsewhere: tuple[int, ...] = ()


class Given(Struct, frozen=True, kw_only=True, tag="given"):
    """A rank's reply to `Give`. The snapshots are READY, unless `refusal` says why not."""

    refusal: str = ""


class Borrow(Struct, frozen=True, kw_only=True, tag="borrow"):
    """Request a slot to write the snapshot of `rank` into.

    For `frozen` and `num`, see `NeedSlots`.
    """

    rank: int
    size_bytes: int
    frozen: bool = False
    num: int = 1


class Recall(Struct, frozen=True, kw_only=True, tag="recall"):
    """Ask a rank what it has computed of the step in progress."""


class Recalled(Struct, frozen=True, kw_only=True, tag="recalled"):
    """A rank's reply to `Recall`. Without `results`, it has computed nothing of `step`."""

    step: int = 0
    results: PartialStep | None = None


RescueMessage = (
    Enlist | Pair | Recorded | Rescue | Hold | Held | Give | Given | Borrow | Recall | Recalled
)
