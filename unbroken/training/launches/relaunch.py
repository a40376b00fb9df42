"""Compare a launch with the one that has trained its run, and resume, warn, refuse or begin anew.

For example, a user starts a finished run's command again with another learning rate. A resume would
pass off the stored weights as the new experiment's result, so the launch is refused (I29).

This module collects the differences and words the messages. The decision is that of
`same_training.rule.decide`, which is asked several times, as the facts become known:

    begin_anew_if_untrained()        before the run is chosen
    Relaunch.check()                 after the restore
    Relaunch.require_same_job()      before the first step
    Relaunch.require_own_result()    if the loop then has nothing to train

In this module, `now` is this launch, and `before` the one that has trained the run. An *edit* is a
setting that the script has changed and the restore has overwritten, such as the optimizer's rate. A
*guest* is a folder that has read another folder's copy (`copy_to`), and has not trained since.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shlex
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from msgspec import Struct, structs

from unbroken.agent.client import ask_agent
from unbroken.core.errors import LayoutMismatch, Refused, UnbrokenError
from unbroken.core.host.hosts import LOCAL_DISK_VARIABLE
from unbroken.core.interpreter.installed import is_in_site_packages
from unbroken.core.journal.records import MAIN_LINEAGE, StepRecord, first_step_of
from unbroken.core.launch.attachment import Attachment
from unbroken.core.log import logger
from unbroken.core.options.permissions import (
    Permission,
    allowing,
)
from unbroken.core.ports import SystemClock, environment, unix_time
from unbroken.core.protocol.messages import Plan
from unbroken.reporting.timeline import to_unix
from unbroken.same_training import settings as recorded
from unbroken.same_training.rule import (
    Action,
    Difference,
    Kind,
    Progress,
    Start,
    decide,
    is_stranger,
    lacking,
)
from unbroken.same_training.settings import LaunchSettings
from unbroken.state.settings import Edit, branch_flags, edits
from unbroken.state.training_state import TrainingState
from unbroken.store.copies.ownership import (
    TRAIN_ANEW,
    PendingTakeover,
    read_owner,
    read_pending_takeover,
    takeover_remedy,
)
from unbroken.store.heads import Head, Heads, find_head, free_name, read_heads, write_heads
from unbroken.store.logs.ending import is_finished, last_events, planned_steps, run_length
from unbroken.store.logs.journal import read_outline
from unbroken.store.logs.lease import read_lease
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import identity_of, tier_at
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.config import RunConfig
from unbroken.training.launches.attempts import launch_id
from unbroken.training.launches.going_back import may_go_back
from unbroken.worker.attach.tasks import numeric_arguments
from unbroken.worker.attach.trainings import current_training, has_run
from unbroken.worker.record.credentials import has_credentials
from unbroken.worker.record.current import launch_record
from unbroken.worker.start_reason import StartReason, reason_after, start_reason

_OTHER_JOB = (
    "{directory} holds step {step} of another job: {differences}. To train anew, use a new run "
    "folder. To continue from step {step} on purpose, set {allowing}"
)
_OVERRIDDEN = (
    "{directory} holds step {step}, whose settings would replace this launch's: {differences}. To "
    "train anew, use a new run folder. To continue with the stored settings, set {allowing}"
)
_TO_APPLY = "To apply the new settings from here on, run this while the job is stopped:"
_OTHER_COMMAND = (
    "{directory} has finished at step {step} with another command: {differences}. If that does not "
    "affect the training, set {allowing} to use the stored weights. Otherwise use a new run folder."
)
_OTHER_TRAINING = (
    "{directory} holds step {step} of a training with other settings: {differences}. If this is "
    "another training of a sweep, move that folder away, and start the command again. To continue "
    "from step {step} on purpose, set {allowing}"
)
_OTHER_SPLIT = (
    "{directory} holds step {step}, but {differences}. The run would train on rows that it has "
    "held out. Give the split a fixed seed, and use a new run folder. To continue from step "
    "{step} with this split, set {allowing}"
)
_OTHER_ORDER = (
    "{directory} holds step {step}, but {differences}. The rest of this epoch would use some "
    "samples twice, and omit others. Give the shuffle a fixed seed, and use a new run folder. To "
    "continue from step {step} in this order, set {allowing}"
)

_OTHER_MODEL = "{url} is the copy of another training. Nothing was written there. {remedy}"
_OTHER_THAN_COPY = (
    "{url} is the copy of another training, at step {step}: {differences}. Nothing was written "
    "there. {remedy}"
)


@dataclass(frozen=True, kw_only=True)
class JobFacts:
    """What a driver knows of its job before the restore.

    Attributes:
        hyperparameters: The settings that a restore leaves to the script.
        start: A digest of the initial weights and all rows of the data, if those could be read.
        sampled_start: A digest of the initial weights and of some rows.
        max_steps: The step at which the loop ends at the latest, as it counts them, if known.
    """

    hyperparameters: Mapping[str, str] = field(default_factory=dict)
    start: str = ""
    sampled_start: str = ""
    max_steps: int | None = None


class JobComparison(NamedTuple):
    """How the initial weights and the data differ from the run's, on rank 0.

    Attributes:
        may_refuse: These differences may refuse the launch at once. False for `follow` and `Run`,
            whose scripts may open a run only to read it.
        is_extended: The training goes on beyond its stored end, although it has no more steps.
    """

    differences: Sequence[Difference] = ()
    may_refuse: bool = False
    is_extended: bool = False


class _Assessment(Struct, frozen=True):
    """What rank 0 has found. It is sent to all ranks, so that they decide alike.

    Attributes:
        guest: The folder's mark as a guest, if it has one.
        is_edited: The main script differs, or the user has allowed edits of it.
        branch_advice: The command that would apply the overwritten settings, or "".
    """

    progress: Progress = Progress.UNFINISHED
    differences: list[Difference] = []
    start: Start = Start()
    guest: PendingTakeover | None = None
    is_edited: bool = False
    branch_advice: str = ""


def begin_anew_if_untrained(
    directory: str,
    config: RunConfig,
    now: LaunchSettings | None = None,
    *,
    takes_over: bool = False,
) -> None:
    """Continue on an empty branch if the run has no step, and this launch differs. Call on rank 0.

    The branch is a run of its own, so it may have any other shape or data. Nothing is deleted.

    Args:
        now: This launch. By default only its command is compared, which a trainer needs before it
            loads its own checkpoint.
        takes_over: The run's workers are those of an earlier session of this process.
    """
    if config.resume != "auto" or config.replay is not None or not may_go_back(directory, config):
        return
    heads = read_heads(directory) or Heads()
    head = find_head(directory, heads)
    folder = head.folder_in(directory)
    if head.lineage != MAIN_LINEAGE or not has_run(folder):
        return
    now = now or recorded.own_command()
    before = next(reversed(recorded.read_launches(folder)), None)
    differences = _command_differences(before, now)
    if before is not None:
        differences += _setting_differences(before, now)
        differences += [
            Difference(Kind.HYPERPARAMETER, f"{name}={new} (was {old})")
            for name, old, new in recorded.changed(before.restored, now.restored)
        ]
        if recorded.has_other_start(before, now) and not differences:
            differences = [Difference(Kind.JOB, "the initial weights, the seed or the data differ")]
    start = Start(reason=_reason(directory, before), allowed=config.permissions)
    action = decide(Progress.UNTRAINED, differences, start)
    if action is Action.BEGIN_ANEW and _is_untrained_and_idle(folder, takes_over=takes_over):
        branch = Head(run=free_name(directory, heads, 0))
        write_heads(
            directory, structs.replace(heads, branches=(*heads.branches, branch)), config.copy_to
        )
        logger.info(f"{directory} has saved no step, so it begins anew: {_listed(differences)}.")


class Relaunch:
    """Compares a session's first start with the launch that has trained its run.

    Create it before the restore.

    Args:
        describe_job: Called on rank 0 only.
        seed: The seed of torch's generator.

    Attributes:
        takes_over: This process has the run open already, as when a notebook's cell runs again.
    """

    def __init__(
        self, state: TrainingState, describe_job: Callable[[], JobFacts], seed: int
    ) -> None:
        self._state = state
        self._describe_job = describe_job
        self._seed = seed % (1 << 63)
        self.takes_over = False
        self._has_opened = False
        self._directory = ""
        self._copy_to: str | None = None
        self._found = _Assessment()
        self._step = 0
        self._unsaid_warning = ""
        self._launches: list[LaunchSettings] | None = None

    @cached_property
    def _job(self) -> JobFacts:
        return self._describe_job()

    @cached_property
    def _now(self) -> LaunchSettings:
        return structs.replace(
            recorded.own_command(),
            launch=launch_id(),
            hyperparameters=dict(self._job.hyperparameters),
            restored=self._state.script_settings,
            seed=self._seed,
            numbers=numeric_arguments() if _attachment() else {},
            start=self._job.start,
            sampled_start=self._job.sampled_start,
        )

    @property
    def is_automatic(self) -> bool:
        """True if the launcher or a scheduler has started the job again."""
        return self._found.start.reason.is_automatic

    @property
    def has_differences(self) -> bool:
        """True if the run goes on although this launch differs from the one that has trained it."""
        return bool(self._found.differences) or self._found.is_edited

    @property
    def extends(self) -> bool:
        """True if the run had finished, and only more steps would let this other launch have it."""
        return self._found.progress is Progress.EXTENDED

    def before_open(self, directory: str, config: RunConfig) -> None:
        """Begin anew if that is due. Call on rank 0 with the folder that the script has named."""
        self._directory = directory
        self._copy_to = config.copy_to
        begin_anew_if_untrained(directory, config, self._now, takes_over=self.takes_over)

    def check(
        self, folder: str, config: RunConfig, plan: Plan, job: JobComparison, exchange: Exchange
    ) -> tuple[str, ...]:
        """Warn once of all differences. Call on all ranks after each restore.

        `folder` is that of the branch which is trained. Returns the differences of the weights and
        the data that the journal and the certificate must name.

        Raises:
            Refused: The launch is another experiment.
        """
        own = _Assessment(start=Start(reason=reason_after(None)))
        is_first = not self._has_opened and not config.is_rehearsal
        if exchange.rank == 0 and is_first:
            own = self._assess(folder, config, plan, job)
        of_ranks = exchange.share(own, _Assessment)
        found = of_ranks[0]
        start = structs.replace(found.start, may_refuse=job.may_refuse)
        # A scheduler may tell only some of the ranks that it has requeued the job.
        if any(one.start.reason is StartReason.REQUEUE for one in of_ranks):
            start = structs.replace(start, reason=StartReason.REQUEUE)
        found = structs.replace(found, start=start)
        if not self._has_opened:
            self._found = found
            self._step = plan.step
        action = decide(found.progress, found.differences, start)
        if action is Action.REFUSE:
            raise Refused(_refusal(self._directory or folder, plan.step, found, self._copy_to))
        if action is Action.WARN and exchange.rank == 0:
            self._unsaid_warning = self._warning(found, plan.step)
            # Only the loop can tell whether a finished run continues, or is refused after all.
            if not (job.may_refuse and found.progress is Progress.EXTENDED):
                self._say_warning()
        if not job.may_refuse and Permission.DATA not in config.permissions:
            return ()
        has_steps = found.progress is not Progress.FINISHED
        return tuple(
            one.text
            for one in job.differences
            if one.kind >= Kind.JOB or (one.moves_rows and has_steps)
        )

    def explain(self, error: LayoutMismatch, folder: str) -> None:
        """Add the likely cause and its remedy, if the checkpoint is a download from a copy."""
        guest = read_pending_takeover(folder, None)
        if guest is not None and not guest.is_promoted:
            cause = _OTHER_MODEL.format(url=guest.url, remedy=TRAIN_ANEW)
            command = _anew_advice("\nThis command trains anew:", self._copy_to)
            error.args = (f"{error}\n{cause}{command}",)

    def opened(self, folder: str, config: RunConfig, plan: Plan, rank: int) -> None:
        """Record this launch, once the run exists."""
        if rank == 0 and not self._has_opened and not config.is_rehearsal:
            now = structs.replace(
                self._now,
                lineage=config.lineage,
                step=plan.step,
                is_accepted=Start(allowed=config.permissions).accepts_changes,
            )
            earlier = self._read_launches(folder)
            is_restart = bool(earlier and now.launch) and (
                reason_after(earlier[-1].launch) is StartReason.RESTART
            )
            if Permission.EDITS in config.permissions or not is_restart:
                recorded.add_launch(folder, earlier, now)
        self._has_opened = True

    def require_same_job(self) -> None:
        """Raise Refused if a script is about to train another job's unfinished run."""
        found = structs.replace(
            self._found, start=structs.replace(self._found.start, may_refuse=True)
        )
        is_unfinished = found.progress is Progress.UNFINISHED
        if (
            is_unfinished
            and decide(found.progress, found.differences, found.start) is Action.REFUSE
        ):
            raise Refused(_refusal(self._directory, self._step, found, self._copy_to))
        self._say_warning()

    def require_own_result(self, step: int) -> None:
        """Raise Refused if the stored weights are another experiment's.

        Call on all ranks when the loop has nothing to train after `step`.
        """
        found = self._found if step == self._step else _Assessment()
        found = structs.replace(found, progress=Progress.FINISHED)
        self._found = _Assessment()
        if decide(found.progress, found.differences, found.start) is Action.REFUSE:
            raise Refused(_refusal(self._directory, step, found, self._copy_to))
        self._say_warning()

    def _say_warning(self) -> None:
        if self._unsaid_warning:
            logger.warning(self._unsaid_warning)
        self._unsaid_warning = ""

    def _read_launches(self, folder: str) -> list[LaunchSettings]:
        if self._launches is None:
            self._launches = recorded.read_launches(folder)
        return self._launches

    def _assess(
        self, folder: str, config: RunConfig, plan: Plan, job: JobComparison
    ) -> _Assessment:
        """Collect the differences, and the facts that `decide` needs to judge them.

        Those of the weights and the data come from `job`. The command and the settings are compared
        unless this is a restart of the launch that has trained.
        """
        before = recorded.trained_by(self._read_launches(folder), config.lineage, plan.step)
        now = self._now
        reason = _reason(folder, before)
        # Without a step, no row has been trained on yet.
        differences = [
            one
            for one in job.differences
            if plan.is_trained or not (one.kind is Kind.SPLIT or one.moves_rows)
        ]
        is_same_launch = before is not None and bool(now.launch) and before.launch == now.launch
        ignored: list[Edit] = []
        if not (is_same_launch or reason is StartReason.RESTART):
            differences += _command_differences(before, now)
            ignored = self._ignored(before)
            if before is not None:
                ignored_values = {edit.value for edit in ignored}
                differences += _setting_differences(before, now, ignored_values=ignored_values)
            differences += [
                Difference(_kind_of_edit(edit, before), str(edit), "ignored", is_overridden=True)
                for edit in ignored
            ]
            # The one warning or refusal names these edits, so the restore's own notes need not.
            told = set(map(str, ignored))
            self._state.notes[:] = [note for note in self._state.notes if note not in told]
        # An unchanged command may call its training function with other numbers, as from a queue.
        # That counts only once the run has finished.
        if before is not None and not differences and (work := recorded.other_work(before, now)):
            has_ended = self._progress(folder, config.lineage) is not Progress.UNFINISHED
            differences += work if has_ended else []
        guest = read_pending_takeover(folder, config.copies_to)
        is_guest = guest is not None and not guest.is_promoted
        if is_guest and before is not None:
            differences += [
                one for one in recorded.other_program(before, now) if one not in differences
            ]
        if guest is not None and is_guest and not differences:
            has_ended = self._progress(folder, config.lineage) is not Progress.UNFINISHED
            differences += _other_folder(guest, folder) if has_ended else []
        progress = self._progress(folder, config.lineage) if differences else Progress.UNFINISHED
        return _Assessment(
            Progress.EXTENDED if job.is_extended and progress is Progress.FINISHED else progress,
            differences,
            Start(
                reason=reason, allowed=config.permissions, is_guess=_is_guess(), is_guest=is_guest
            ),
            guest,
            is_edited=Permission.EDITS in config.permissions
            or (before is not None and before.script != now.script),
            branch_advice=self._branch_advice(ignored, config.lineage),
        )

    def _ignored(self, before: LaunchSettings | None) -> list[Edit]:
        """Return the edited settings that the restore has replaced.

        A script that loads its own checkpoint starts with other values too, so a setting that
        training changes counts as edited only if the command differs as well.
        """
        found = {edit.name: edit for edit in self._state.edits}
        if before is None:
            return [edit for edit in found.values() if edit.is_constant]
        now = self._now
        since = edits(now.restored, before.restored, self._state.current_settings())
        found = {edit.name: edit for edit in since} | found
        is_edited = bool(recorded.command_differences(before, now))
        return [edit for edit in found.values() if edit.is_constant or is_edited]

    def _progress(self, folder: str, lineage: str) -> Progress:
        """Return how far the run is.

        A run without a step counts as unfinished, because its chance to begin anew has passed.
        """
        with contextlib.suppress(UnbrokenError, OSError):
            repository = Repository.open(tier_at(folder), lineage)
            events = last_events(repository.tier, lineage, repository.log.state.generations)
            if is_finished(events):
                wanted = run_length(self._job.max_steps, repository.facts.options)
                planned = planned_steps(events)
                may_grow = wanted is None or planned is None or wanted > planned
                return Progress.EXTENDED if may_grow else Progress.FINISHED
        return Progress.UNFINISHED

    def _warning(self, found: _Assessment, step: int) -> str:
        lines = [f"this launch differs from the run, which continues from step {step}:"]
        lines += [f"  {one.effect}: {one.text}" for one in found.differences]
        lines += filter(None, [found.branch_advice])
        advice = _anew_advice("To train anew:", self._copy_to) or (
            f"To train anew, use a new run folder{' and copy_to' if self._copy_to else ''}."
        )
        return "\n".join([*lines, advice])

    def _branch_advice(self, ignored: Sequence[Edit], lineage: str) -> str:
        flags = branch_flags(ignored, self._now.restored)
        if not flags or lineage not in (MAIN_LINEAGE, self._head_lineage()):
            return ""
        branch = shlex.join(["unbroken", "branch", self._directory, "--switch", *flags])
        arguments = _printable_arguments()
        then = f" && unbroken run {arguments}" if arguments else "  # and then the same command"
        return f"{_TO_APPLY}\n  {branch}{then}"

    def _head_lineage(self) -> str:
        return find_head(self._directory, read_heads(self._directory)).lineage


def _reason(directory: str, before: LaunchSettings | None) -> StartReason:
    """Return why this process has started, as seen from `before`, the launch that has trained.

    A restart of a new launch that has not trained a step yet is thus still compared with `before`.
    """
    return start_reason(directory) if before is None else reason_after(before.launch)


def _other_folder(guest: PendingTakeover, folder: str) -> list[Difference]:
    """Return a difference if the finished run was downloaded from another folder's copy.

    Equal commands can be different trainings, and a new folder asks for a new one.
    """
    if not guest.is_download:
        return []
    owner = read_owner(tier_at(guest.url))
    if owner is None or owner.folder == identity_of(folder):
        return []
    return [Difference(Kind.COMMAND, f"it has finished in {owner}")]


def _is_guess() -> bool:
    """Return True if the launcher has guessed the run, for a program with other arguments."""
    training = current_training()
    return training is not None and training.is_in_numbered_folder and training.is_guess


def _command_differences(before: LaunchSettings | None, now: LaunchSettings) -> list[Difference]:
    if before is None:
        record = launch_record()
        is_changed = _attachment() is not None and record is not None and record.differs
        return [Difference(Kind.COMMAND, "the arguments or the files differ")] if is_changed else []
    is_attached = _attachment() is not None
    differences = recorded.command_differences(before, now, may_evaluate=not is_attached)
    # Another seed counts only beside other differences, because it may come from the clock.
    if differences and (reseeded := recorded.other_seed(before, now)):
        return differences + reseeded
    return differences if is_attached or _is_users_script() else []


def _is_users_script() -> bool:
    """Return False for a notebook's kernel or a Ray worker, whose arguments change every time."""
    path = getattr(sys.modules.get("__main__"), "__file__", None)
    return path is not None and not is_in_site_packages(path)


def _setting_differences(
    before: LaunchSettings, now: LaunchSettings, ignored_values: Collection[str] = ()
) -> list[Difference]:
    """Return the hyperparameters that have changed.

    One whose new value is in `ignored_values` is left out: it is a setting that the restore has
    replaced, under another name.
    """
    split = recorded.only_split(before.hyperparameters, now.hyperparameters)
    return [
        Difference(
            Kind.COMMAND if name in split else recorded.kind_of(name),
            f"{name}={new} (was {old})",
            "newly applied",
        )
        for name, old, new in recorded.changed(before.hyperparameters, now.hyperparameters)
        if new not in ignored_values
    ]


def _kind_of_edit(edit: Edit, before: LaunchSettings | None) -> Kind:
    """Return how surely an edit makes another experiment.

    It is doubtful if the earlier launch had the same value, or if training changes the setting.
    """
    if before is not None and before.restored.get(edit.name) == edit.value:
        return Kind.DOUBTFUL  # the same command must resume
    return recorded.kind_of(edit.name) if edit.is_constant else Kind.DOUBTFUL


def _is_untrained_and_idle(folder: str, *, takes_over: bool) -> bool:
    """Return True if no step can be restored, and no other job is about to make one."""
    try:
        # Memory comes first: an agent exits only after it has committed its snapshot.
        agent = ask_agent((folder, MAIN_LINEAGE, 0))
        facts = {} if agent is None else agent.facts
        repository = Repository.open(tier_at(folder))
        first = first_step_of(repository.facts.options)
        if (facts.get("last_ready") or 0) > first or (facts.get("workers") and not takes_over):
            return False
        lease = read_lease(folder)
        is_elsewhere = lease is not None and bool(lease.renewed) and not lease.has_local_pid
        if (
            lease
            and is_elsewhere
            and unix_time(SystemClock()) - to_unix(lease.renewed) < lease.expiry_s
        ):
            return False
        state = repository.log.state
        # Only the nodes' agents can tell what their disks hold, and they start later.
        if environment(LOCAL_DISK_VARIABLE) and _has_journalled_step(repository):
            return False
    except (UnbrokenError, OSError):  # opening the run reports it
        return False
    steps = [*(one.base_step for one in state.generations), *(one.step for one in state.commits)]
    return not state.condemned and all(step <= first for step in steps)


def _has_journalled_step(repository: Repository) -> bool:
    return any(
        isinstance(record, StepRecord)
        for generation in reversed(repository.log.state.generations)
        for record in read_outline(repository.tier, MAIN_LINEAGE, generation.number, 1)
    )


def _refusal(directory: str, step: int, found: _Assessment, copy_to: str | None) -> str:
    """Word the refusal. The permissions that would lift it choose the message, and `certain` has
    the differences that it names.
    """
    needed = lacking(found.progress, found.differences, found.start)
    certain = [one for one in found.differences if one.kind > Kind.DOUBTFUL or one.moves_rows]
    anew = _anew_advice("\nThis command trains anew:", copy_to)
    if found.guest is not None and is_stranger(found.differences, found.start):
        url = found.guest.url
        advice = takeover_remedy(directory, url, found.guest)
        text = _OTHER_THAN_COPY.format(
            url=url, step=step, differences=_listed(certain), remedy=advice
        )
        return text + anew
    if Permission.ARGUMENTS in needed:
        template = _OTHER_TRAINING
    elif needed == {Permission.SPLIT}:
        template = _OTHER_SPLIT
        certain = [one for one in certain if one.kind is Kind.SPLIT]
    elif found.progress is Progress.UNFINISHED and needed == {Permission.SETTINGS}:
        template = _OVERRIDDEN
        certain = [one for one in certain if one.is_overridden]
    elif needed == {Permission.DATA} and all(
        one.moves_rows for one in certain if one.kind >= Kind.JOB
    ):
        template = _OTHER_ORDER
        certain = [one for one in certain if one.moves_rows]
    elif all(one.kind is Kind.COMMAND for one in certain):  # such as a repaired evaluation
        template = _OTHER_COMMAND
    else:
        template = _OTHER_JOB
    text = template.format(
        directory=directory, step=step, differences=_listed(certain), allowing=allowing(*needed)
    )
    if arguments := _printable_arguments():
        text += f"\nThis command continues:\n  {allowing(*needed)} unbroken run {arguments}"
    if template is _OVERRIDDEN and found.branch_advice:
        text += f"\n{found.branch_advice}"
    return text + anew


def _listed(differences: Sequence[Difference]) -> str:
    return "; ".join(one.text for one in differences)


def _attachment() -> Attachment | None:
    """Return the settings of `--attach`, or None if the script calls unbroken itself."""
    training = current_training()
    is_attached = training is not None and training.is_in_numbered_folder
    return training.attachment if training is not None and is_attached else None


def _printable_arguments() -> str:
    """Return the arguments of `unbroken run --attach`, or "" if there are none to print.

    Arguments with credentials are withheld, because a refusal reaches the journal and alerts.
    """
    attachment = _attachment()
    if attachment is None or has_credentials(os.fsencode(attachment.arguments)):
        return ""
    return attachment.arguments


def _anew_advice(heading: str, copy_to: str | None) -> str:
    """Return the command with an unused run folder and copy, or "" if it cannot be given."""
    attachment = _attachment()
    # A variable in front of the command does not change a URL that the command sets itself.
    if attachment is None or not _printable_arguments() or (copy_to and not attachment.copy_to):
        return ""
    folder = _unused(attachment.directory)
    variable = f"UNBROKEN_COPY_TO={shlex.quote(_unused(attachment.copy_to))} " if copy_to else ""
    words = shlex.split(attachment.arguments)
    for index, word in enumerate(words):
        if word.partition("=")[0] == "--attach":
            words[index : index + (1 if "=" in word else 2)] = ["--attach", folder]
            break
    return f"{heading}\n  {variable}unbroken run {shlex.join(words)}"


def _unused(place: str) -> str:
    names = (f"{place.rstrip('/')}.{number}" for number in itertools.count(2))
    return next(name for name in names if not has_run(name))
