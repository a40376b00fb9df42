"""Find out whether a launch has other initial weights or data than its run.

The first rank samples the script's weights and data before the run is opened, and keeps the result
in its rank state. A later launch compares its own. A difference is certain only if no unseeded or
self-resuming script explains it. `same_training/rule.py` decides what follows. A restart has less
time to read the data, and does not compare the weights, which the restore replaces.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import PurePath
from typing import Any, NamedTuple

import msgspec
import torch.distributed as dist

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Damaged, describe
from unbroken.core.log import logger
from unbroken.core.ports import Clock
from unbroken.data.split import SplitChange
from unbroken.same_training.rule import Difference, Kind
from unbroken.state.flatten import Item
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.own_loops.identity import data, weights
from unbroken.worker.start_reason import StartReason, start_reason

RESTART_READING_S = 0.2
"""How long a restart may read the data to compare it. Slower data is compared by samples."""

_DATA_MESSAGES = {
    "edited": "the training data has changed in some rows",
    "replaced": "the training data differs",
    "unclear": "the training data differs, or is drawn without a seed",
    "resplit": "the training data is another split, as if that were drawn without a seed",
    "retokenized": "the training data has other tokens, as after a change of their maximum length",
    "shuffled": ("the training data has a different order, as if it were shuffled without a seed"),
}


class Job(NamedTuple):
    """What an integration knows of the job.

    Attributes:
        dataset: The training data, or None.
        data_name: A name that selects the data, if the framework has one.
        model_source: Where the model was loaded from, if it says so.
        may_refuse: False if the script may open a run only to read it, or train a finished run
            further on other data, as under `follow`.
        hyperparameters: Returns the settings that a restore leaves to the script.
    """

    dataset: Any = None
    data_name: str = ""
    model_source: str = ""
    may_refuse: bool = True
    hyperparameters: Callable[[], dict[str, str]] = dict


class Identity(msgspec.Struct, omit_defaults=True):
    """Samples of a job's initial weights and data. Snapshots store it as MessagePack."""

    initial_weights: weights.Sketch = {}
    rows: data.Sketch = msgspec.field(default_factory=data.Sketch)
    data_name: str = ""
    model_source: str = ""


class JobCheck:
    """Compares a launch's initial weights and data with the run's.

    For example, a user points a fine-tuning of another model at an old run folder. The restore
    would silently replace that model, so `compare` reports that the initial weights differ.

    Create this object before the run is opened, because it samples the weights that the restore
    will overwrite. Call `compare` after the restore, or `end` if there is nothing to compare with.
    Only rank 0 samples.

    Args:
        job: What the integration knows of the job.
        directory: The run folder.
        read_weights: Returns this rank's parameters.
        clock: Limits the time for reading the data.
        continues: The user has asked to continue the run in any case.
        has_loaded: The framework has loaded one of its own checkpoints, which it will not do once
            the run exists. The weights are then not sampled.

    Attributes:
        stored: The encoded `Identity` that snapshots keep for later launches.
        digest, sampled_digest: Hashes of that identity, for `start` and `sampled_start` of
            `LaunchSettings`. They are empty if the script may change its weights and data on
            purpose.
    """

    def __init__(
        self,
        job: Job,
        directory: str,
        read_weights: Callable[[], list[Item]],
        clock: Clock,
        *,
        continues: bool,
        has_loaded: bool,
    ) -> None:
        self._job = job
        self._directory = directory
        self._read_weights = read_weights
        self._clock = clock
        self.may_refuse = job.may_refuse
        self._is_restart = start_reason(directory, counts_this_round=True) is StartReason.RESTART
        self._now = Identity()
        self._sketcher = None
        self.stored = b""
        self.digest = self.sampled_digest = ""
        self.hyperparameters: dict[str, str] = {}
        self._continues = continues
        self._has_compared = False
        if dist.is_initialized() and dist.get_rank():
            return
        try:
            reading_s = RESTART_READING_S if self._is_restart else None
            self._sketcher = data.DataSketcher(job.dataset, clock, reading_s)
            rows = self._sketcher.sketch
            self._now = Identity(
                {} if has_loaded else weights.sketch_weights(read_weights()),
                rows,
                job.data_name,
                job.model_source,
            )
            self.hyperparameters = job.hyperparameters()
        except Exception as error:  # noqa: BLE001
            # A data set may be any object, and the job would run without this check.
            logger.warning(
                "the initial weights and the data cannot be compared with the run's: "
                f"{describe(error)}"
            )
        self.stored = msgspec.msgpack.encode(self._now)
        if job.may_refuse:
            is_whole = all(one.total is not None for one in self._now.rows.columns.values())
            self.digest = _digest_of(self.stored, with_totals=True) if is_whole else ""
            self.sampled_digest = _digest_of(self.stored, with_totals=False)

    def compare(
        self, stored: bytes, step: int, change: SplitChange, exchange: Exchange
    ) -> list[Difference]:
        """Compare with the restored run. Call on all ranks. Only rank 0 gets the differences.

        Args:
            stored: `stored` of the run, or nothing if an earlier version has created it.
            step: The restored step.
            change: The batch split of that step, and the present one.
            exchange: All ranks.
        """
        if self._has_compared:  # a rollback
            return []
        # A spare's launcher has not opened the run yet, so its ranks may not know of the restart.
        self._is_restart = any(exchange.share(self._is_restart, bool))
        differences: list[Difference] = []
        of_data: data.Verdict = "same"
        if exchange.rank == 0 and (stored or change.has_other_samples):
            created = _decode(stored) if stored else Identity()
            of_data = self._judge_data(created.rows, change)
            of_weights = "same" if self._is_restart else self._judge_weights(created)
            differences = self._differences(created, of_weights, of_data, change)
        self.end()

        is_accepted = self._continues and bool(differences)
        # Later starts compare with the data that the run goes on with.
        is_accepted |= change.has_other_samples or (change.is_resized and of_data != "same")
        is_accepted |= of_data == "retokenized"
        if exchange.rank != 0:
            self.stored = b""
        elif stored and not is_accepted:
            self.stored = stored
        return differences

    def end(self) -> None:
        """Free the hashes of the rows, once the run is open."""
        self._sketcher = None
        self._has_compared = True

    def _judge_data(self, created: data.Sketch, change: SplitChange) -> data.Verdict:
        if self._sketcher is None:
            return "same"
        judge = (
            self._sketcher.judge_other_length if change.has_other_samples else self._sketcher.judge
        )
        verdict = judge(created)
        is_share = verdict == "resplit" and self._may_be_share(created, change)
        return "shuffled" if is_share else verdict

    def _may_be_share(self, created: data.Sketch, change: SplitChange) -> bool:
        """Return True if the rows may be this rank's share, which the script has selected itself.

        A share has another length on another number of ranks. An unseeded split does not.
        """
        has_other_length = change.has_other_samples or created.lengths != self._now.rows.lengths
        return change.is_resized and has_other_length

    def _judge_weights(self, created: Identity) -> weights.Verdict:
        now = self._now
        if not (created.initial_weights and now.initial_weights):
            return "same"
        return weights.judge_weights(
            created.initial_weights,
            now.initial_weights,
            weights.sketch_weights(self._read_weights()),
            has_other_source=PurePath(now.model_source).name != PurePath(created.model_source).name,
        )

    def _differences(
        self,
        created: Identity,
        of_weights: weights.Verdict,
        of_data: data.Verdict,
        change: SplitChange,
    ) -> list[Difference]:
        """Turn the verdicts into differences, whose `Kind` decides whether the launch goes on.

        `created` is the identity that the run has stored.
        """
        now, found = self._now, []
        if of_weights == "other":
            found.append(Difference(Kind.JOB, "the initial weights differ"))
        elif of_weights == "drawn again" and self.may_refuse:
            text = "the initial weights differ, as if they were drawn with another seed or none"
            found.append(Difference(Kind.DOUBTFUL, text))

        may_be_share = self._may_be_share(created.rows, change)
        other_rows = Kind.JOB if may_be_share else Kind.DATA
        if created.data_name and now.data_name and now.data_name != created.data_name:
            text = f"the training data has changed from {created.data_name!r} to {now.data_name!r}"
            # The name may be that of a folder on the node's own disk.
            found.append(Difference(Kind.JOB, text))
        # An unseeded script may draw its data too.
        if of_data == "edited" or (of_data == "replaced" and of_weights != "drawn again"):
            found.append(Difference(other_rows, _DATA_MESSAGES[of_data]))
        elif of_data == "resplit":
            found.append(Difference(Kind.SPLIT, _DATA_MESSAGES[of_data]))
        elif of_data == "retokenized":
            found.append(Difference(Kind.HYPERPARAMETER, _DATA_MESSAGES[of_data]))
        elif of_data not in ("same", "amended"):
            moves_rows = of_data == "shuffled" and not may_be_share
            found.append(Difference(Kind.DOUBTFUL, _DATA_MESSAGES[of_data], moves_rows=moves_rows))
        if change.has_other_samples:
            found.append(
                _other_length(change, Kind.HYPERPARAMETER if of_data == "amended" else other_rows)
            )
        return found


def _other_length(change: SplitChange, kind: Kind) -> Difference:
    """Describe training data whose number of samples has changed."""
    before, now = (int(side.get("num_samples", -1)) for side in (change.before, change.now))
    is_far = 2 * min(before, now) < max(before, now)  # as if a disk were not mounted
    text = f"the training data has {now:,} samples (was {before:,})"
    return Difference(Kind.DATA if is_far else kind, text)


def _digest_of(stored: bytes, *, with_totals: bool) -> str:
    """Hash an encoded `Identity`.

    Launch records store this digest, so it leaves out the hashes that earlier releases lack.
    """
    identity = msgspec.msgpack.decode(stored)
    del identity["rows"][data.Sketch.__struct_fields__.index("whole")]
    for column in () if with_totals else identity["rows"][0].values():
        del column[data.ColumnSketch.__struct_fields__.index("total")]
    return text_digest(msgspec.msgpack.encode(identity).hex())[:16]


def _decode(stored: bytes) -> Identity:
    try:
        return msgspec.msgpack.decode(stored, type=Identity)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Damaged("/loader/job", f"is not valid: {error}") from error
