"""A person who trains in three folders with two URLs for their copies, and mixes them up."""

import contextlib
import random
import shutil
from dataclasses import dataclass, field
from pathlib import Path

import unbroken
from tests.rigs import threaded_agents
from tests.rigs.commands import run_checked, run_command
from tests.rigs.sites import RATES, WEIGHT, Job, SimulatedHosts, plain_weight
from unbroken.core import ports
from unbroken.core.errors import NoCheckpoint, Refused, Transient
from unbroken.store import paths
from unbroken.store.copies.copy_writer import CopyCancelled
from unbroken.store.logs import lease
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at

KILL_POINTS = ("copying.pack", "copying.objects", "copying.before_commit", "copying.committed")


@dataclass
class Folder:
    """What the person knows of a folder.

    Attributes:
        rate: That of its training, once it has trained.
        milestones: The root of each that it has listed.
        destroyed: Those of them that were only in a bucket which the person then emptied.
    """

    path: Path
    rate: float | None = None
    job: Job | None = None
    milestones: dict[int, str] = field(default_factory=dict)
    destroyed: set[int] = field(default_factory=set)
    checked_files: list = field(default_factory=list)


class Person:
    """Call `live` once. `patch` must outlast it."""

    def __init__(self, home, urls, seed, patch, num_actions=10):
        self.history = []
        self._num_actions = num_actions
        self._dice = random.Random(seed)
        self._folders = [Folder(home / name) for name in "abc"]
        self._urls = urls
        self._hosts = SimulatedHosts(patch)
        self._promoted = set()
        self._rate_of_run = {}
        self._ever_destroyed = set()

    def live(self):
        actions = {self.launch: 6, self.train: 3, self.stop: 3, self.kill: 2, self.duplicate: 1}
        actions |= {self.move: 1, self.lose: 1, self.empty: 1, self.cut_off: 1, self.prune: 1}
        actions |= {self.replicate: 1, self.fail_over: 1}
        try:
            while len(self.history) < self._num_actions:
                (action,) = self._dice.choices(list(actions), list(actions.values()))
                with contextlib.suppress(_NotNow):
                    action()
                    self._check()
        except BaseException as error:
            raise AssertionError("\n".join(["after", *self.history])) from error
        finally:
            for folder in self._folders:
                if folder.job is not None:
                    self._end(folder, folder.job.run._loop.abandon)

    # What the person does

    def launch(self):
        folder, url = self._choose(job=None), self._dice.choice(self._urls)
        rate = folder.rate or self._dice.choice(RATES)
        if url in self._promoted and not folder.rate:  # they have asked to continue that training
            rate = self._rate_of_run.get(self._run_at(url), rate)
        self._tell(f"launch {rate} in {folder.path.name} with {url[-1]}")
        before = self._contents(url)
        writers = [one.job for one in self._folders if self._is_writing(one.job, url)]
        try:
            folder.job = Job(folder.path, rate, url)
        except (Refused, NoCheckpoint, Transient) as error:
            self.history[-1] += f": {error}"
            self._end(folder, lambda: None)
            assert self._contents(url) == before, "a refused launch has written to the copy"
            is_own = self._rate_of_run.get(self._run_at(url), rate) == rate
            has_reason = writers or url in self._hosts.cut_off or isinstance(error, NoCheckpoint)
            assert has_reason or not is_own or self._run_at(folder.path), "it was refused"
            if not folder.rate:
                shutil.rmtree(folder.path, ignore_errors=True)
            return
        run_id = self._run_at(folder.path)
        assert self._rate_of_run.setdefault(run_id, rate) == rate, "it continues another training"
        if not folder.rate:
            folder.destroyed = {step for run, step in self._ever_destroyed if run == run_id}
        folder.rate = rate
        self._train(folder.job)
        self._promoted -= {url} if self._is_writing(folder.job, url) else set()
        for job in writers:
            self._train(job, 1)
            assert not job.is_refused, "a running job has lost its copy"

    def train(self):
        folder = self._choose(job=True)
        self._tell(f"train in {folder.path.name}")
        self._train(folder.job)

    def stop(self):
        folder = self._choose(job=True)
        self._tell(f"stop {folder.path.name}")
        self._end(folder, folder.job.stop)

    def kill(self):
        folder, point = self._choose(job=True), self._dice.choice(KILL_POINTS)
        self._tell(f"kill {folder.path.name} at {point}")
        job = folder.job

        def die():
            self._hosts.live_pids.discard(job.agent._folder.writer.pid)
            raise CopyCancelled

        ports.arm(point, die)
        try:
            self._train(job, 1)
        finally:
            ports.arm(point, None)
        self._hosts.live_pids.discard(job.agent._folder.writer.pid)
        self._end(folder, job.run._loop.abandon)

    def duplicate(self):
        source, target = self._choose(job=None, rate=True), self._choose(rate=None)
        self._tell(f"copy {source.path.name} to {target.path.name}")
        shutil.copytree(source.path, target.path)
        target.rate = source.rate
        target.milestones, target.destroyed = dict(source.milestones), set(source.destroyed)

    def move(self):
        source, target = self._choose(job=None, rate=True), self._choose(rate=None)
        self._tell(f"move {source.path.name} to {target.path.name}")
        source.path.rename(target.path)
        source.path, target.path = target.path, source.path

    def lose(self):
        folder = self._choose(job=None, rate=True)
        self._tell(f"lose {folder.path.name}")
        shutil.rmtree(folder.path)
        self._folders[self._folders.index(folder)] = Folder(folder.path)

    def empty(self):
        url = self._used_url()
        self._tell(f"empty {url[-1]}")
        with self._hosts.checking():
            run_id, tier = self._run_at(url), tier_at(url)
            there = self._steps_at(url)
            self._ever_destroyed |= {(run_id, step) for step in there}
            for folder in self._folders:
                if folder.rate and self._run_at(folder.path) == run_id:
                    folder.destroyed |= there - self._steps_at(folder.path)
            for path in tier.list(""):
                tier.delete(path)
        self._promoted.discard(url)

    def cut_off(self):
        url = self._dice.choice(sorted(self._hosts.cut_off) or self._urls)
        self._tell(f"{'reconnect' if url in self._hosts.cut_off else 'cut off'} {url[-1]}")
        self._hosts.cut_off ^= {url}

    def prune(self):
        folder = self._choose(job=None, rate=True)
        self._tell(f"prune {folder.path.name}")
        run_checked("prune", folder.path, "--keep", 1)

    def replicate(self):
        url = self._dice.choice(self._urls)
        sources = [str(one.path) for one in self._folders if one.rate] + self._urls
        sources = [one for one in sources if one != url and self._run_at(one)]
        if not sources:
            raise _NotNow
        source = self._dice.choice(sources)
        self._tell(f"replicate {source[-1]} to {url[-1]}")
        result = run_command("replicate", source, url)
        self.history[-1] += f": {(result.stdout + result.stderr).strip()}"
        if result.returncode == 0:
            with self._hosts.checking():
                listed = {one.step for one in unbroken.open(source).steps() if one.milestone}
                is_whole = listed <= self._steps_at(url)
            assert is_whole or "lacks the archived" in result.stdout, "milestones were left out"

    def fail_over(self):
        url = self._used_url()
        self._tell(f"fail over to {url[-1]}")
        if run_command("failover", url).returncode == 0:
            self._promoted.add(url)

    # What must hold

    def _check(self):
        for folder in self._folders:
            if folder.job is not None:
                self._settle(folder.job)
        copies = [self._contents(url) for url in self._urls]
        for folder in self._folders:
            # No file is ever rewritten, so equal names would give the same result again.
            files = [*copies, folder.path, self._contents(folder.path)]
            if folder.rate and files != folder.checked_files:
                folder.checked_files = files
                with self._hosts.checking():
                    self._check_milestones(folder)

    def _check_milestones(self, folder):
        run = unbroken.open(folder.path)
        listed = {one.step: one.root for one in run.steps() if one.milestone}
        assert folder.milestones.items() <= listed.items(), f"{folder.path} has lost a milestone"
        folder.milestones = listed
        lost = []
        for step in listed:
            try:
                assert run.load(step, [WEIGHT])[WEIGHT].tolist() == plain_weight(folder.rate, step)
            except NoCheckpoint:
                assert step in folder.destroyed, f"step {step} of {folder.path} is lost"
                lost.append(step)
        if lost or len(self.history) == self._num_actions:
            named = [int(place.rpartition("@")[2]) for place, _ in run.verify().bad]
            assert named == lost, "verify does not name what is lost"

    # The rest

    def _tell(self, text):
        self.history.append(text)

    def _choose(self, **wanted):
        """Return a folder whose attributes are set (True) or are not (None)."""
        found = [
            folder
            for folder in self._folders
            if all(bool(getattr(folder, name)) == bool(value) for name, value in wanted.items())
        ]
        if not found:
            raise _NotNow
        return self._dice.choice(found)

    def _used_url(self):
        if not (used := [url for url in self._urls if self._run_at(url)]):
            raise _NotNow
        return self._dice.choice(used)

    def _is_writing(self, job, url):
        is_running = job is not None and job.url == url and not job.is_refused
        if not is_running or url in self._hosts.cut_off:
            return False
        with (
            self._hosts.checking()
        ):  # a job has yet to notice `failover`, or that its bucket was emptied
            holder = lease.BucketLease._read(job.agent._copier._copy_writer._lease)[1]
        return holder is not None and holder.pid == job.agent._folder.writer.pid

    def _train(self, job, num_steps=0):
        for _ in range(num_steps or self._dice.randint(1, 3)):
            job.train()
            self._settle(job)

    def _settle(self, job):
        job.settle(job.url in self._hosts.cut_off)

    def _end(self, folder, close):
        close()
        threaded_agents.stop(folder.path)
        if folder.job is not None:
            self._hosts.live_pids.discard(folder.job.agent._folder.writer.pid)
        folder.job = None

    def _run_at(self, place):
        with self._hosts.checking(), contextlib.suppress(NoCheckpoint):
            return Repository.open(tier_at(place)).facts.run_id
        return None

    def _steps_at(self, place):
        return {one.step for one in Repository.open(tier_at(place)).visible() if one.milestone}

    def _contents(self, url):
        with self._hosts.checking():
            return [path for path in tier_at(url).list("") if not path.startswith(paths.COPY_LEASE)]


class _NotNow(Exception):
    """The action is not possible in this state."""
