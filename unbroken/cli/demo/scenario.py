"""The demo's seven faults.

Each one waits for the recovery from the previous one, so the length of the run depends on the
machine.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence

from msgspec.structs import replace

from unbroken.cli.demo.exporter import Exporter
from unbroken.cli.demo.job import Job, free_port
from unbroken.cli.demo.narrator import Kind, Tell, Told
from unbroken.cli.demo.plan import BEFORE_UPDATE, INTERVAL_STEPS, MOMENTS, Plan
from unbroken.cli.demo.story import (
    NODE,
    POWER,
    Account,
    Episode,
    Recovery,
    read_accounts,
    recovery_from,
)
from unbroken.core.journal.corruption import Corruption, collect
from unbroken.core.journal.events import RECOVERY
from unbroken.core.launch.faults import Fault, Struck, record_strike
from unbroken.core.ports import SystemClock, unix_time
from unbroken.health.drains import read_drains, read_roster
from unbroken.store.logs.board import read_board

STEPS_BETWEEN_FAULTS = 2 * INTERVAL_STEPS
HEALTH_INTERVAL_S = 1
HANG_TIMEOUT = "8s"
BROKEN_GPU = "CUDA error: unspecified launch failure"
"""The text does not prove that the device is at fault, so the launcher has to find that out."""


class Scenario:
    """Trains on one node per rank, with a spare.

    Call `play` once, which fills in `episodes` and `recoveries`.
    """

    def __init__(self, job: Job, plan: Plan, exporter: Exporter, tell: Tell) -> None:
        self.episodes: list[Episode] = []
        self.recoveries: list[Recovery] = []
        self._job = job
        self._plan = plan
        self._exporter = exporter
        self._tell = tell
        self._clock = SystemClock()
        self._names = [f"node{rank}" for rank in range(plan.ranks)]
        self._spare = ""
        self._port = 0
        self._trigger = job.fault_log.with_suffix(".trigger")
        self._may_flip = job.fault_log.with_suffix(".flip")

    def play(self) -> int:
        """Inject all faults, then stop the job.

        Returns its last step, or raises GaveUp if it does not recover.
        """
        halt = Fault(
            at=BEFORE_UPDATE,
            step=0,
            rank=self._plan.lost_rank,
            action="stop",
            trigger=str(self._trigger),
        )
        self._launch([self._plan.kill, self._plan.hang, halt])
        self._job.until("the first step", lambda: self._job.step)
        for title, fault in (
            ("A worker dies", self._kill_worker),
            ("A worker hangs", self._freeze_worker),
            ("A node dies", self._kill_node),
            ("A checkpoint is damaged", self._damage_checkpoint),
            ("A node begins to fail", self._fail_node),
            ("A bit flips", self._flip_bit),
            ("A GPU stays broken", self._break_device),
        ):
            self.episodes.append(Episode(title=title))
            self._tell(Told("act", f"{len(self.episodes)}. {title}"))
            fault()
        self._train()
        self._job.nodes[self._names[0]].send_signal(signal.SIGTERM)
        self._job.finish()
        return self._job.repository().visible()[-1].step

    def _kill_worker(self) -> None:
        struck = self._await_strike("kill")
        self._say(
            "strike", f"Rank {struck.rank} is killed in {MOMENTS[struck.at]} of step {struck.step}."
        )
        self._say("good", f"The job {_resumed(self._await_recovery(struck))}.")

    def _freeze_worker(self) -> None:
        struck = self._await_strike("stop")
        self._say(
            "strike",
            f"Rank {struck.rank} freezes in {MOMENTS[struck.at]} of step {struck.step}, without "
            "any error.",
        )
        after = self._await_generation(struck.generation)
        diagnosis = next(
            (
                event.facts["cause"]["error"]
                for event in after.events
                if event.name == RECOVERY.name
            ),
            "",
        )
        self._say("good", f"The watchdog reports: {diagnosis}")
        self._say("good", f"The job resumes from step {after.base_step}.")

    def _kill_node(self) -> None:
        rank = self._plan.lost_rank
        self._add_spare()
        self._train()
        lost = self._names[rank]
        self._names[rank] = self._spare
        # The node's worker halts first, so that the node dies at a known point of the step.
        earlier = len(self._job.strikes())
        self._trigger.touch()
        self._job.until(f"the halt of {lost}", lambda: len(self._job.strikes()) > earlier)
        self._trigger.unlink()
        self._job.until(f"the last step of {lost}", lambda: self._job.is_idle(lost))
        struck, kills = self._cut_power(NODE, [lost], rank)
        self._say(
            "strike",
            f"All {kills} processes of {lost} are killed in {MOMENTS[BEFORE_UPDATE]} of step "
            f"{struck.step}, and its memory is lost.",
        )
        self._say(
            "good",
            f"{self._spare} takes over, and the job "
            f"{_resumed(self._await_recovery(struck, kills))}.",
        )

    def _damage_checkpoint(self) -> None:
        self._train()
        self._job.until("two checkpoints", lambda: len(self._job.repository().visible()) > 1)
        struck, kills = self._cut_power(POWER, list(self._job.nodes), 0)
        step = damage_newest(self._job, self._plan.seed)
        self._say(
            "strike",
            f"All nodes lose power in step {struck.step}, and one byte of checkpoint {step} "
            "changes on disk.",
        )
        noticed_s = self._clock.monotonic()
        broken = Fault(
            at=BEFORE_UPDATE,
            step=0,
            rank=0,
            action="raise",
            trigger=str(self._trigger),
            device="0",
            error=BROKEN_GPU,
        )
        self._launch([broken], migrate=True)
        recovery = self._await_recovery(struck, kills, noticed_s)
        skipped = "".join(
            f"rejects checkpoint {entry.step} and "
            for entry in self._job.repository().log.state.condemned
        )
        self._say("good", f"Started again, the job {skipped}{_resumed(recovery)}.")

    def _fail_node(self) -> None:
        job = self._job
        node = self._names[self._plan.failing_rank]
        generation = self._generation()
        began_s = unix_time(self._clock)
        self._may_flip.touch()
        self._add_spare(
            [replace(flip, trigger=str(self._may_flip)) for flip in self._plan.flips], migrate=True
        )
        self._exporter.failing.add(node)
        self._say(
            "strike", f"A GPU of {node} reports more and more memory errors (a synthetic trace)."
        )
        drain = job.until("a drain", lambda: next(iter(read_drains(job.directory).values()), None))
        after = self._await_generation(generation)
        self._mark(after.base_step, began_s)
        self._say(
            "good",
            f"The health monitor drains {drain.node}. New workers run their set-up while the job "
            f"trains on, and it moves to {self._spare} after step {after.base_step}.",
        )

    def _flip_bit(self) -> None:
        struck = self._await_strike("flip")
        self._may_flip.unlink()  # or each later restart would flip a bit again
        self._say(
            "strike",
            f"One bit of a weight flips on rank {struck.rank} after step {struck.step}, without "
            "any error.",
        )
        after = self._await_generation(struck.generation)
        found: list[Corruption] = []
        for account in read_accounts(self._job.repository()).values():
            for event in account.events:
                collect(found, event)
        named = "".join(f", and rank {rank} is blamed" for one in found for rank in one.ranks)
        self._say(
            "good",
            f"The replicas' hashes differ{named}. The job rolls back to step {after.base_step}.",
        )

    def _break_device(self) -> None:
        job = self._job
        self._train()
        self._trigger.touch()
        struck = self._await_strike("raise")
        self._say(
            "strike",
            f"From step {struck.step} on, a simulated GPU of {self._names[0]} fails in every "
            f"step: {BROKEN_GPU}.",
        )
        after = self._await_generation(struck.generation)
        move = job.until(
            "an eviction",
            lambda: next(
                iter(read_board(job.repository().tier, unix_time(self._clock)).excluded), None
            ),
        )
        self._say(
            "good",
            f"A restart does not help, so {move.outcome}. The job resumes from step "
            f"{after.base_step}.",
        )

    def _launch(self, faults: Sequence[Fault] = (), *, migrate: bool = False) -> None:
        self._port = free_port()
        for index, name in enumerate(self._names):
            self._start(name, index, faults, migrate=migrate)

    def _add_spare(self, faults: Sequence[Fault] = (), *, migrate: bool = False) -> None:
        """Start one more launcher, and wait until it is ready.

        All ranks are taken, so it becomes a spare.
        """
        self._spare = name = f"spare{1 + bool(self._spare)}"
        self._start(name, self._plan.ranks, faults, migrate=migrate)
        self._job.until(
            name,
            lambda: any(
                one.node == name for one in read_roster(self._job.directory, unix_time(self._clock))
            ),
        )
        self._job.until(f"the imports of {name}", lambda: self._job.is_idle(name))

    def _start(self, name: str, index: int, faults: Sequence[Fault], *, migrate: bool) -> None:
        size = self._plan.ranks
        flags = (
            f"--attach {self._job.directory.name} --loops --nnodes {size}:{size} --node-rank "
            f"{index} --master-addr 127.0.0.1 --master-port {self._port} --rdzv-conf on_signal=stop"
        )
        health = {
            "node": name,
            "interval_s": HEALTH_INTERVAL_S,
            "dcgm": self._exporter.url(name),
            "migrate": migrate,
        }
        settings = {f"health_{key}": str(value) for key, value in health.items()} | {
            "failure_domain": name,
            "hang_timeout": HANG_TIMEOUT,
            "lose_at_most": f"{INTERVAL_STEPS} steps",
        }
        self._job.start(
            name, flags.split(), faults, settings, devices="0,1" if index == 0 and migrate else ""
        )

    def _train(self) -> None:
        """Wait until the job is some steps past the last fault."""
        target = max(episode.step for episode in self.episodes) + STEPS_BETWEEN_FAULTS
        self._job.until(f"step {target}", lambda: self._job.step >= target)

    def _cut_power(self, at: str, nodes: list[str], rank: int) -> tuple[Struck, int]:
        """Kill these nodes and log it as a fault. Also returns the number of killed processes."""
        job = self._job
        generation = self._generation()
        time_s = self._clock.monotonic()
        pid, kills = job.nodes[nodes[0]].pid, job.kill(nodes)
        job.read_progress()
        struck = Struck(
            at=at,
            step=job.step + 1,
            rank=rank,
            generation=generation,
            action="kill",
            time_s=time_s,
            pid=pid,
        )
        record_strike(str(job.fault_log), struck)
        self._mark_strike(struck)
        return struck, kills

    def _await_strike(self, action: str) -> Struck:
        struck = self._job.until(
            f"a {action}",
            lambda: next((one for one in self._job.strikes() if one.action == action), None),
        )
        self._mark_strike(struck)
        return struck

    def _await_recovery(
        self, struck: Struck, kills: int = 1, noticed_s: float | None = None
    ) -> Recovery:
        self._job.until("a restart", lambda: self._generation() > struck.generation)
        found = self._job.until(
            "a recovery",
            lambda: recovery_from(struck, read_accounts(self._job.repository()), kills, noticed_s),
        )
        self.recoveries.append(found)
        return found

    def _await_generation(self, after: int) -> Account:
        """Wait until a generation later than `after` has trained."""

        def trained() -> Account | None:
            accounts = read_accounts(self._job.repository()) if self._generation() > after else {}
            return next(
                (
                    account
                    for number, account in accounts.items()
                    if number > after and account.applied
                ),
                None,
            )

        return self._job.until("training to continue", trained)

    def _generation(self) -> int:
        return self._job.repository().log.state.generations[-1].number

    def _mark_strike(self, struck: Struck) -> None:
        self._mark(struck.step, unix_time(self._clock) - self._clock.monotonic() + struck.time_s)

    def _mark(self, step: int, time_s: float) -> None:
        self.episodes[-1].step = step
        self.episodes[-1].time_s = time_s

    def _say(self, kind: Kind, text: str) -> None:
        self.episodes[-1].lines.append(text)
        self._tell(Told(kind, text))


def _resumed(recovery: Recovery) -> str:
    if recovery.is_rescued:
        return (
            f"resumes from step {recovery.base_step}, which the other ranks still held. No "
            "finished step is lost"
        )
    source = "in memory" if recovery.source == "memory" else "on disk"
    return f"resumes from step {recovery.base_step} {source}"


def damage_newest(job: Job, seed: int) -> int:
    """Change one byte of a chunk that only the newest checkpoint uses, and return that checkpoint's
    step.
    """
    repository = job.repository()
    *older, newest = repository.visible()
    shared = {
        chunk.id
        for commit in older
        for manifest in repository.manifests(commit)
        for chunk in manifest.chunks
    }
    own = [
        chunk
        for manifest in repository.manifests(newest)
        for chunk in manifest.chunks
        if chunk.id not in shared
    ]
    chunk = max(own, key=lambda chunk: chunk.stored_bytes)
    with open(job.directory / chunk.pack, "r+b") as file:
        position = file.seek(chunk.offset + seed % chunk.stored_bytes)
        (byte,) = file.read(1)
        file.seek(position)
        file.write(bytes([byte ^ 1]))
    return newest.step
