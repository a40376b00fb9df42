"""Choose the exit code of `unbroken run`, as a pure function of how the launch has ended.

With `--attach DIR -- bash job.sh`, there are two results: the training's and the script's. The
training's comes from the leader. If the script has started a launcher of its own, it comes from
that *inner* launcher, and is called *delegated*.
"""

from __future__ import annotations

import signal

from msgspec import Struct, structs

from unbroken.cluster.attached.state import NOT_REOPENED, Verdict
from unbroken.core.errors import GaveUp, Refused
from unbroken.core.restarts.failures import describe

NOT_PREPARED = (
    "It is not run again, because it could skip what it has left half made. Remove that, and start "
    "the command again"
)


class ExitStatus(Struct, frozen=True):
    """An exit code, its reason, and the name of the signal that has stopped the job."""

    code: int
    reason: str
    end_signal: str | None = None


class EndFacts(Struct, frozen=True, kw_only=True):
    """What a launcher knows when the last process of its launch has ended.

    Attributes:
        leader: The leader's verdict, or None if a signal has interrupted the launcher.
        end_signal: The signal that has asked this launcher to end.
        stop_is_failure: A stopped job exits with 128 + n. False only with `on_signal=stop`.
        has_other_nodes, has_rendezvous: The job has several nodes, and our own leader for them.
        verdict: What the end of an attached command's last round means.
        has_run: The attached command has begun a training.
        inner: How the last launcher inside that command has ended, or None if it has died.
        awaited: The folder of an unfinished run that a restart has not opened again.
        left_out: Why a command that has ended by itself has not done its work.
        over_budget: What to say if the job has stopped because its budget is spent.
    """

    leader: ExitStatus | None
    end_signal: signal.Signals | None = None
    stop_is_failure: bool = False
    has_other_nodes: bool = False
    has_rendezvous: bool = False
    verdict: Verdict = Verdict()
    has_run: bool = True
    inner: ExitStatus | None = None
    awaited: str = ""
    left_out: str = ""
    over_budget: str = ""


def exit_status(facts: EndFacts) -> ExitStatus:
    """Return the first that applies: a spent budget, the training's failure or stop, the script's
    own failure, a run that was left unfinished (I25), and success.
    """
    if facts.over_budget:  # without a signal, which would have the job requeued
        return ExitStatus(GaveUp.exit_code, facts.over_budget)
    verdict, stop = facts.verdict, facts.end_signal
    training = facts.inner if verdict.is_delegated else _own_status(facts)
    script_code = verdict.script_code if verdict.script_code >= 0 else 128 - verdict.script_code
    ended = f"the command ended with {describe(verdict.script_code)}"
    if training is None:
        return ExitStatus(script_code or 1, f"{ended}, and the launcher inside it did not finish")
    if training.code or training.end_signal:
        return training
    # A launcher inside the command may report success, because it does not know of a run that an
    # earlier launcher has left unfinished.
    if facts.awaited and (script_code or (verdict.is_delegated and stop is None)):
        reason = f"the run in {facts.awaited} was not reopened. {NOT_REOPENED}"
        return ExitStatus(script_code or Refused.exit_code, reason)
    if 0 < script_code < 128 and facts.left_out:  # it may have failed for lack of that training
        return ExitStatus(script_code, f"{ended}, and {facts.left_out}")
    if script_code and not facts.has_run:
        return ExitStatus(script_code, f"{ended} before its training began. {NOT_PREPARED}")
    if script_code:
        return ExitStatus(script_code, f"{ended} after its training had finished")
    if stop is not None:
        reason = f"{stop.name} has ended the command after its training had finished"
        return ExitStatus(128 + stop, reason, stop.name)
    return ExitStatus(Refused.exit_code, facts.left_out) if facts.left_out else training


def _own_status(facts: EndFacts) -> ExitStatus:
    """Return the status of a launch whose end no launcher inside the command has decided."""
    leader, stop = facts.leader, facts.end_signal
    if stop is None:
        assert leader is not None
        return leader
    if leader is None:
        waiting = "waiting for other nodes" if facts.has_other_nodes else "no worker was running"
        return ExitStatus(128 + stop, f"{stop.name} came while {waiting}", stop.name)
    if leader.code:
        return structs.replace(leader, end_signal=stop.name)
    reason = leader.reason if facts.has_rendezvous else f"{stop.name}: {leader.reason}"
    return ExitStatus(128 + stop if facts.stop_is_failure else 0, reason, stop.name)
