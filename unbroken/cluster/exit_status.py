"""Choose the exit code of `unbroken run`, as a pure function of how the launch has ended."""

from __future__ import annotations

import signal

from msgspec import Struct, structs

from unbroken.cluster.launcher.evidence import NOT_REOPENED
from unbroken.core.errors import Refused
from unbroken.core.restarts.failures import describe

CUT_SHORT = (
    "the run in {directory} was not opened, although its program was interrupted after that "
    "training. If the script skips it because its output exists, remove that check. If nothing is "
    "missing, set UNBROKEN_IF_CHANGED=continue"
)


class ExitStatus(Struct, frozen=True):
    """An exit code, its reason, and the name of the signal that has stopped the job."""

    code: int
    reason: str
    end_signal: str | None = None


class EndFacts(Struct, frozen=True, kw_only=True):
    """What is known after the last process of a launch.

    Attributes:
        leader: The leader's verdict, or None if a signal has interrupted the launcher.
        end_signal: The signal that has asked this launcher to end.
        stop_is_failure: A scheduler must not take a stopped job for a finished one.
        has_other_nodes, has_rendezvous: The job has several nodes, and our own leader for them.
        script_code: The exit code of an attached script that is not run again, or minus a signal.
        has_inner_launcher: The script has started a launcher, which has made its own restarts.
        inner: How the last of those has ended, or None if it has died.
        awaited: An unfinished run that a restart has not opened again.
        skipped: An unfinished run of an earlier launch that the command has left out.
        cut_short: One that it has left out, whose program was interrupted after the training.
    """

    leader: ExitStatus | None
    end_signal: signal.Signals | None = None
    stop_is_failure: bool = False
    has_other_nodes: bool = False
    has_rendezvous: bool = False
    script_code: int = 0
    has_inner_launcher: bool = False
    inner: ExitStatus | None = None
    awaited: str = ""
    skipped: str = ""
    cut_short: str = ""


def exit_status(facts: EndFacts) -> ExitStatus:
    """Return the first that applies: the training's failure or stop, the script's own failure, a
    run that was left unfinished (I25), and success.
    """
    training = facts.inner if facts.has_inner_launcher else _own_status(facts)
    script_code = facts.script_code if facts.script_code >= 0 else 128 - facts.script_code
    ended = f"the command ended with {describe(facts.script_code)}"
    if training is None:
        return ExitStatus(script_code or 1, f"{ended}, and the launcher inside it did not finish")
    if training.code or training.end_signal:
        return training
    if script_code and facts.awaited:
        reason = f"the run in {facts.awaited} was not reopened. {NOT_REOPENED}"
        return ExitStatus(script_code, reason)
    if script_code:
        return ExitStatus(script_code, f"{ended} after its training had finished")
    if (stop := facts.end_signal) is not None:
        reason = f"{stop.name} has ended the command after its training had finished"
        return ExitStatus(128 + stop, reason, stop.name)
    if facts.skipped:
        reason = f"the run in {facts.skipped} was not opened. {NOT_REOPENED}"
        return ExitStatus(Refused.exit_code, reason)
    if facts.cut_short:
        return ExitStatus(Refused.exit_code, CUT_SHORT.format(directory=facts.cut_short))
    return training


def _own_status(facts: EndFacts) -> ExitStatus:
    """Return how the workers of this very launcher have ended."""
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
