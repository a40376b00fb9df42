"""Exceptions and warnings, with the exit codes they cause.

    UnbrokenError                    exit 1
    ├── CheckFailed                  exit 1   a verification found a problem; the object is named
    │   └── Damaged                  exit 1   bytes with a wrong checksum or length
    │       └── Unreadable           exit 1   bytes that the system or the device refuses to give
    ├── NoCheckpoint                 exit 3   a checkpoint had to be there and none is usable
    ├── Refused                      exit 4   the operation would be unsafe
    │   ├── Fenced                   exit 4   a newer generation or another writer has the run
    │   │   └── HeldByTask           exit 4   the writer is another task of the Slurm step
    │   ├── NewerFormat              exit 4   written by a newer version
    │   ├── ForeignFolder            exit 4   not a run folder
    │   ├── BelowFloor               exit 4   a library is older than the lowest supported version
    │   └── LayoutMismatch           exit 4   stored state cannot be mapped onto the live one
    ├── GaveUp                       exit 5   restart budget, same-step rule, or endless anomalies
    ├── SaveFailed                   exit 1   a save did not become durable; may be an OSError too
    └── StoreError                            a storage operation failed
        ├── Permanent                         trying again cannot help
        └── Transient                         trying again may help

    warnings (UserWarning): training continues, and a guarantee is weakened
    ├── SaveWarning                           an automatic save failed or could not start
    ├── AnomalyWarning                        NaN or a spike has caused a skip or a rollback
    ├── EnvironmentChanged                    the environment changed since the checkpoint
    └── CheckpointWarning                     checkpoints were skipped, or a folder was taken over

    StepLost (RuntimeError)                   this process must end; the launcher restarts all ranks

Invalid arguments raise ValueError or TypeError with the fix in the message. An AssertionError is a
bug in unbroken.
"""

from __future__ import annotations

from unbroken.core.limits import MAX_DESCRIPTION_CHARS
from unbroken.core.readable import error_text


class UnbrokenError(Exception):
    """Base class of unbroken's errors.

    Attributes:
        exit_code: Exit code of a command that fails with this error.
    """

    exit_code = 1


class CheckFailed(UnbrokenError):
    """A verification found a problem."""


class Unsound(CheckFailed):
    """The state is invalid and must not be committed. `faults` gives the reason for each piece."""

    def __init__(self, faults: list[str]) -> None:
        super().__init__("; ".join(faults))
        self.faults = faults

    def __reduce__(self) -> tuple[type[Unsound], tuple[list[str]]]:
        return type(self), (self.faults,)


class Damaged(CheckFailed):
    """Stored bytes do not match what was written.

    Attributes:
        path: The damaged file or object.
        reason: What is wrong with it.
        needs_remedy: False if the reason has the remedy, or restoring the file would not be one.
    """

    def __init__(self, path: str, reason: str, needs_remedy: bool = True) -> None:
        super().__init__(f"{path}: {reason}")
        self.path = path
        self.reason = reason
        self.needs_remedy = needs_remedy

    def __reduce__(self) -> tuple[type[Damaged], tuple[str, str, bool]]:
        # Other libraries send errors from rank to rank.
        return type(self), (self.path, self.reason, self.needs_remedy)


class Unreadable(Damaged):
    """The system or device refused a read.

    The data may be intact, so the checkpoint is not condemned.
    """


class NoCheckpoint(UnbrokenError):
    """A checkpoint is required but none is usable.

    The message lists the candidates and why each was skipped.
    """

    exit_code = 3


class Refused(UnbrokenError):
    """The operation would be unsafe. The message says what to do instead."""

    exit_code = 4


class Unsupported(Refused):
    """The job uses something that cannot be resumed. An attached job goes on without its run."""


class MissingNames(Refused):
    """An installed library lacks something that its integration relies on.

    Attributes:
        names: The dotted names that are missing, if they are known.
    """

    names: tuple[str, ...] = ()


class Fenced(Refused):
    """Another writer holds the run, or a newer generation has been opened."""


class HeldByTask(Fenced):
    """Another task of the Slurm step has asked for the run first.

    If this ends the script, the tasks start again as one job.
    """


class BelowFloor(Refused):
    """A library is older than the lowest supported version."""


class NewerFormat(Refused):
    """The file was written by a newer version of unbroken than this one can read."""


class ForeignFolder(Refused):
    """The folder contains files but is not an unbroken run."""


class LayoutMismatch(Refused):
    """The stored state does not fit the live objects.

    Attributes:
        missing: Names that the checkpoint lacks.
        unexpected: Names that only the checkpoint has.
        mismatched: Values that differ in shape, type or position.
    """

    def __init__(
        self,
        text: str,
        missing: tuple[str, ...] = (),
        unexpected: tuple[str, ...] = (),
        mismatched: tuple[str, ...] = (),
    ) -> None:
        super().__init__(text)
        self.missing = missing
        self.unexpected = unexpected
        self.mismatched = mismatched


class GaveUp(UnbrokenError):
    """The restart budget is used up, the same step failed too often, or too many steps in a row
    were not finite.
    """

    exit_code = 5


class SaveFailed(UnbrokenError):
    """A save did not become durable. The cause is chained; older checkpoints are untouched."""


class StoreError(UnbrokenError):
    """A storage operation failed."""


class Permanent(StoreError):
    """A storage error that retrying cannot fix."""


class Transient(StoreError):
    """A storage error that may succeed on retry."""


class MissingExtra(ImportError):
    """An optional dependency is not installed; the text names the extra."""

    def __init__(self, package: str, extra: str) -> None:
        super().__init__(f"this needs {package}: pip install 'unbroken[{extra}]'")
        self._names = package, extra

    def __reduce__(self) -> tuple[type[MissingExtra], tuple[str, str]]:
        return type(self), self._names


class StepLost(RuntimeError):
    """A collective failed and the step cannot be retried in place.

    The process must exit so that the launcher restarts all ranks.
    """


class SaveWarning(UserWarning):
    """An automatic save failed or could not start; training continued and older checkpoints are
    untouched.
    """


class AnomalyWarning(UserWarning):
    """A step was skipped or the run rolled back, because of non-finite values or a loss spike."""


class EnvironmentChanged(UserWarning):
    """A version, thread count, kernel setting or structure differs from when the checkpoint was
    written.
    """


class CheckpointWarning(UserWarning):
    """A problem with stored checkpoints that did not stop the call."""


def describe(error: BaseException) -> str:
    """Format an error and its cause, truncated to fit a message."""
    cause = error.__cause__
    # A full disk is permanent only for that request.
    may_pass = isinstance(error, Permanent) and isinstance(cause, OSError)
    kind = StoreError if may_pass else type(error)
    text = f"{kind.__name__}: {error}"[:MAX_DESCRIPTION_CHARS]
    known = cause is None or str(cause)[:MAX_DESCRIPTION_CHARS] in text
    return error_text.encodable(
        text
        if known
        else f"{text} (caused by {type(cause).__name__}: {str(cause)[:MAX_DESCRIPTION_CHARS]})"
    )
