"""Describe the cause of a failure, and choose its remedy.

The launcher turns a `Failure` into a `Cause`, whose text reads like "Rank 3 on gpu-7 failed at
train.py:80 in step 12: ...". The terminal, `status`, `report`, the dashboard and the webhook all
show these same words.
"""

from __future__ import annotations

import re

from msgspec import Struct

from unbroken.core.host.os import HANG_EXIT_CODE
from unbroken.core.readable.error_text import without_class
from unbroken.core.restarts.failures import HANGS, OUTAGES, CauseKind, Failure, Timeout, describe
from unbroken.diagnosis.error_rules import (
    LOADER_FAULT,
    LOCKED_MEMORY,
    NO_SPACE,
    OPEN_FILES,
    SHARED_MEMORY,
    THREADS,
)

REMEDIES: dict[CauseKind, str] = {
    "script": "Fix the error first. The same command would fail in the same way.",
    "data": "Repair or remove that sample, or handle the error in the data set.",
    "host_memory": (
        "Give the job more host memory, or make it use less: DataLoader workers, prefetching and "
        "evaluation results add up."
    ),
    "device_memory": "Use smaller micro-batches or shorter sequences, or activation checkpointing.",
    "network": (
        "Check the connection that the error names. `unbroken preflight` tests those between the "
        "nodes."
    ),
    "storage": (
        "Check the file system or bucket that the error names: its server, its free space and "
        "your quota."
    ),
    "service": (
        "Check the service that the error names, or download what the job needs from it beforehand."
    ),
    "timeout": "A rank did not reach the collective in time.",
    "peer": (
        "This error follows from another rank's. Look for the first one in the output of all nodes."
    ),
    "device": (
        "Check the device with `unbroken health`. If the error follows the step to other devices, "
        "suspect a kernel of the script."
    ),
    "node": "Repair or replace the node. With a spare node, the job continues by itself.",
    "hang": "Find out why that line does not return.",
    "device_hang": (
        "Check that device with `unbroken health`, and look for Xid errors in the node's kernel "
        "log."
    ),
    "slow_rank": "Find out why that work takes so long.",
    "mismatch": (
        "Make all ranks call the same collectives, in the same order and with the same sizes."
    ),
    "refused": "Follow the advice in the error.",
    "unbroken": "This is probably a bug in unbroken: please report it.",
    "unknown": "Read the job's output and the node's kernel log.",
}

MORE_TIME: dict[Timeout, str] = {
    "hang_timeout": (
        "If it is only slow, allow more time than it needs, as with UNBROKEN_HANG_TIMEOUT=2h."
    ),
    "collective_timeout": (
        "If it is only slow, allow more time than it needs, as with UNBROKEN_COLLECTIVE_TIMEOUT=2h."
    ),
    "process_group": (
        "If it is only slow, raise the timeout of the process group: `timeout` in "
        "init_process_group or Lightning's strategy, or the Trainer's `ddp_timeout`."
    ),
}
"""Extra advice for a rank that may only be slow, by the timeout that has expired."""

_SPECIFIC_REMEDIES: tuple[tuple[CauseKind, str, str], ...] = (
    (
        "host_memory",
        SHARED_MEMORY,
        "Enlarge /dev/shm (in Docker, with --shm-size), or use fewer DataLoader workers.",
    ),
    (
        "host_memory",
        LOCKED_MEMORY,
        "Raise the limit on locked memory: `ulimit -l unlimited`, or in Docker --ulimit "
        "memlock=-1.",
    ),
    (
        "unknown",
        OPEN_FILES,
        "Raise the limit on open files with `ulimit -n`, or use fewer DataLoader workers.",
    ),
    (
        "unknown",
        THREADS,
        "Raise the limit on processes (`ulimit -u`, or the container's), or use fewer threads.",
    ),
    (
        "unknown",
        LOADER_FAULT,
        "A worker of the DataLoader has died or stalled. With num_workers=0, its error shows.",
    ),
    (
        "node",
        "support bf16/gpu",
        "If that node's GPUs have bfloat16, check their driver with `unbroken preflight`. Else "
        "turn bf16 off.",
    ),
    (
        "storage",
        NO_SPACE,
        "The disk or your quota is full: free space there, or write somewhere else.",
    ),
    (
        "storage",
        r"\.triton/|/torchinductor_",
        "Give each node a compile cache on its own disk, with TRITON_CACHE_DIR and "
        "TORCHINDUCTOR_CACHE_DIR.",
    ),
    (
        "storage",
        "SIGBUS",
        "A memory-mapped file failed. Check the data's file system, and the free space in "
        "/dev/shm.",
    ),
    (
        "node",
        "system not yet initialized|NVLink SHARP",
        "Check that NVIDIA's Fabric Manager runs on that node, in the driver's version.",
    ),
    (
        "node",
        "(?i)driver|are available|capable device|no GPUs",
        "Check that node's driver and visible devices with `unbroken doctor`.",
    ),
)
"""These replace the remedy of their kind if the error contains the pattern."""

REPLACE_PART = "Repair or replace {}, or give the job a spare."

AFTER_RESTORE = (
    "The restore has probably caused this error. If it is about one variable, start the job again "
    "with UNBROKEN_VARIABLES=-NAME."
)

EVERY_BATCH = (
    "No step has succeeded, so probably every batch fails. Check how batches are made: the data "
    "set, the tokenizer and the collator."
)

MEMORY_BETWEEN_STEPS = (
    "No training step was running. Use smaller batches in the evaluation, or keep fewer of its "
    "results on the device."
)

SKIP = (
    "To leave out up to N such steps instead, start the job again with UNBROKEN_SKIP_BAD_STEPS=N "
    "(in a script: skip_bad_steps=N)."
)


class Cause(Struct, frozen=True, kw_only=True):
    """Why an attempt failed.

    Attributes:
        rank: -1 if the evidence singles out none.
        step: The step in progress, if known. With `is_after_step`, the last one that had ended.
        error: One line. For a hang, the whole diagnosis.
        line: The script's innermost line.
        batch: The batch in progress, and the sample if the error came from one.
        part: The device or node that was found to be at fault.
        message: The whole text with which unbroken refused to go on, if `error` lacks the advice.
        raised_in: The part of unbroken that has raised the error, if one has.
        way_out: How the user can continue if unbroken has probably caused the error.
        follows_data: Skipping the step would get past the error.
        expired: The timeout that has ended the attempt, if one has.
    """

    kind: CauseKind = "unknown"
    rank: int = -1
    node: str = ""
    step: int | None = None
    error: str = ""
    line: str = ""
    batch: str = ""
    part: str = ""
    message: str = ""
    way_out: str = ""
    is_after_step: bool = False
    follows_data: bool = False
    expired: Timeout = ""
    raised_in: str = ""

    @classmethod
    def of(cls, failure: Failure, own_node: str) -> Cause:
        """Describe a failure. `own_node` stands in where a job has only one node."""
        node = (failure.node or own_node) if failure.rank >= 0 else ""
        step, suspect = failure.step, None if failure.kind == "refused" else failure.suspect
        is_after_step = False
        if step and failure.moment == "between_steps":
            step, is_after_step = step - 1, True
        return cls(
            kind=failure.kind if suspect is None else "unbroken",
            rank=failure.rank,
            node=node,
            step=step,
            error=failure.summary or failure.error,
            line=failure.line,
            batch=failure.batch if suspect is None else "",
            part=str(failure.culprit or ""),
            message=without_class(failure.message) if failure.kind == "refused" else "",
            way_out=failure.way_out,
            raised_in="" if suspect is None or suspect.is_guess else suspect.part.subject,
            is_after_step=is_after_step,
            follows_data=failure.follows_data,
            expired=failure.expired,
        )

    @property
    def is_diagnosis(self) -> bool:
        """True if `error` is the diagnosis of a hang, which names the ranks and lines itself."""
        return self.kind in HANGS

    @property
    def text(self) -> str:
        """Who failed, where and with which error."""
        if self.is_diagnosis:
            return self.error
        words = [f"Rank {self.rank}" if self.rank >= 0 else "The job"]
        if self.node:
            words.append(f"on {self.node}")
        words.append("failed")
        if self.raised_in:
            words.append(f"inside unbroken, in {self.raised_in},")
        if self.line:
            words.append(f"at {self.line}")
        if self.is_after_step:
            words.append(f"after step {self.step:,}" if self.step else "before the first step")
        elif self.step is not None:
            words.append(f"in step {self.step:,}")
        if self.batch:
            words.append(f"({self.batch})")
        return f"{' '.join(words)}: {self.error.rstrip('.:')}."

    @property
    def remedy(self) -> str:
        """What to do before the job is started again."""
        for kind, pattern, remedy in _SPECIFIC_REMEDIES:
            if kind == self.kind and re.search(pattern, self.error):
                return remedy
        if self.part:
            return REPLACE_PART.format(self.part)
        if self.raised_in:
            return f"{REMEDIES[self.kind]} {self.way_out}".rstrip()
        if self.way_out:
            return f"{AFTER_RESTORE} {self.way_out}"
        if self.expired and self.kind in ("hang", "slow_rank", "timeout"):
            return f"{REMEDIES[self.kind]} {MORE_TIME[self.expired]}"
        if self.is_after_step:
            is_memory = self.kind == "device_memory" and self.step
            return MEMORY_BETWEEN_STEPS if is_memory else REMEDIES[self.kind]
        if self.kind == "data" and self.step == 1:
            return EVERY_BATCH
        can_skip = self.follows_data and (self.step or 0) > 1
        return f"{REMEDIES[self.kind]} {SKIP}" if can_skip else REMEDIES[self.kind]


class GiveUpReport(Struct, frozen=True, kw_only=True):
    """Why a launcher has stopped restarting the job.

    Attributes:
        reason: The launcher's whole message.
        rule: The part of `reason` that does not repeat the cause, such as the limit that was
            reached.
        cause: The last failure, if `reason` quotes it.
    """

    reason: str
    rule: str = ""
    cause: Cause | None = None

    @classmethod
    def of(cls, reason: str, failure: Failure | None, own_node: str) -> GiveUpReport:
        """Build the report from the launcher's message and its last failure.

        `failure` becomes the cause only if `reason` quotes it.
        """
        if failure is None or failure.what not in reason:
            return cls(reason=reason, rule=reason)
        before, _, after = reason.partition(failure.what)
        # On several nodes, the reason begins with the node.
        rule = after.strip(";: ") or before.strip(";: ").rpartition("): ")[2]
        return cls(reason=reason, rule=rule, cause=Cause.of(failure, own_node))

    @property
    def text(self) -> str:
        """The rule, then the cause."""
        return (
            f"The launcher gave up: {self.rule.rstrip('.')}. "
            f"{self.cause.text if self.cause else ''}"
        ).strip()

    @property
    def remedy(self) -> str:
        """What to do before the job is started again."""
        return self.cause.remedy if self.cause else ""


def restart_line(reason: str, failure: Failure, *, is_first: bool) -> str:
    """Turn the reason for a restart into the line of the log.

    The first hang or outage of its kind has the remedy too, because the user can act meanwhile.
    """
    if failure.kind in HANGS:  # the watchdog's exit code is not the job's
        diagnosis = failure.error.removeprefix(f"{describe(HANG_EXIT_CODE)}: ")
        if diagnosis != failure.error:
            reason = reason.replace(failure.what, diagnosis)
    if not is_first or failure.kind not in (*HANGS, *OUTAGES):
        return reason
    return f"{reason}. {Cause.of(failure, '').remedy}"


def refusal_of(failure: Failure | None) -> str:
    """Return the whole text of the error with which unbroken has ended a worker, or ""."""
    if failure is None or failure.kind != "refused":
        return ""
    printed = failure.message or failure.error
    text = without_class(printed)
    return "" if text == printed else text
