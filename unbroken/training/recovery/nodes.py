"""Group the ranks into nodes, and connect each rank to its node's agent.

A node is one launcher instance, so several nodes can share a machine. The lowest rank of a node
starts its agent and speaks for it. `connect`, `plan` and `open_generation` are the agent's part in
a recovery, for a training session and for DCP.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container
from functools import partial
from typing import TypeVar

from msgspec import Struct
from msgspec.structs import replace

import unbroken
from unbroken.agent.channel import local_agents
from unbroken.agent.client import AgentClient
from unbroken.agent.peer_copy import complete_set
from unbroken.agent.secret import read_secret
from unbroken.core.errors import HeldByTask, NoCheckpoint, Refused, UnbrokenError
from unbroken.core.host import os as host
from unbroken.core.host.hosts import ROUND_VARIABLE, own_node_name, require_job_size
from unbroken.core.interpreter.build import build_id
from unbroken.core.limits import REPLY_TIMEOUT_S, TASK_TIMEOUT_S
from unbroken.core.log import logger
from unbroken.core.ports import Clock, environment
from unbroken.core.protocol.messages import (
    Bad,
    Begin,
    Dismiss,
    FindSlots,
    Hello,
    Join,
    Listen,
    Opened,
    Plan,
    Replan,
    Resumed,
    SnapshotPart,
    Wait,
)
from unbroken.health.network.routes import Routes
from unbroken.store.tiers.choose import identity_of, unique_name_of
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.collectives.together import on_rank_0, together
from unbroken.training.launches.attempts import wait_for_other_tasks
from unbroken.training.recovery.sources import InMemory

T = TypeVar("T")
Echoed = TypeVar("Echoed", Join, FindSlots, Resumed)

NOT_ONE_JOB = (
    "the launchers of these ranks could not form one job, so a failure may leave ranks "
    "waiting for each other. Run `unbroken run` once for each rank with RANK and WORLD_SIZE "
    "exported before it, or start the ranks with torchrun"
)

SAME_FOLDER = (
    "The run folder must be the same at each start and on all ranks, and so must the working "
    "directory if its path is relative"
)


class RankInfo(Struct, frozen=True):
    """Where a rank runs, and what it must agree on with the others.

    Attributes:
        launcher: Its launcher's GROUP_RANK, or "".
        folder, real_folder: The run folder as it was named, and its `identity_of`.
        is_held_by_task: Another task of its Slurm step has asked for this run first.
        supervisor: The pid of its `unbroken run`, if the ranks' launchers are not one job.
    """

    boot_id: str
    host: str
    launcher: str
    version: str
    folder: str
    real_folder: str
    lineage: str
    is_held_by_task: bool = False
    node_name: str = ""
    build: str = ""
    supervisor: str = ""


def _build_to_compare() -> str:
    """Return the build on the first rank of each of torchrun's nodes, and "" elsewhere.

    Our launchers compare theirs when they meet.
    """
    if environment(ROUND_VARIABLE) or environment("GROUP_WORLD_SIZE", "1") == "1":
        return ""
    return build_id() if environment("LOCAL_RANK") == "0" else ""


class Nodes:
    """The nodes of the job as seen from one rank. All ranks call each method together.

    Attributes:
        groups: The ranks of each node, rank 0's node first.
        followers: The ranks of the other nodes, by the id of their agent. A *retired* agent has
            none: its node was given other ranks, and it only offers its old snapshots.
    """

    def __init__(self, exchange: Exchange, directory: str, lineage: str, clock: Clock) -> None:
        self._exchange = exchange
        self._directory = directory
        self._lineage = lineage
        self._clock = clock
        self._hosts: list[str] = []
        self._retired: list[AgentClient] = []
        self.groups = [tuple(range(exchange.world_size))]
        self.followers: dict[str, tuple[int, ...]] = {}

    @property
    def first_rank(self) -> int:
        """The lowest rank on this node."""
        return self.own_ranks[0]

    @property
    def own_ranks(self) -> tuple[int, ...]:
        """The ranks on this node."""
        return self.groups[self._index_of(self._exchange.rank)]

    def discover(self) -> None:
        """Learn which ranks share a node.

        Raises Refused, naming the node, if versions or run folders differ, or if there are too
        many.
        """
        is_held = wait_for_other_tasks(unique_name_of(self._directory), self._lineage, self._clock)
        launcher = environment("GROUP_RANK")
        folders = (self._directory, identity_of(self._directory))
        own = RankInfo(
            host.boot_id(),
            host.hostname(),
            launcher,
            unbroken.__version__,
            *folders,
            self._lineage,
            is_held,
            own_node_name(),
        )
        is_one_job = bool(launcher or environment(ROUND_VARIABLE))
        supervisor = "" if is_one_job else environment("UNBROKEN_KEEPER_PID")
        own = replace(own, build=_build_to_compare(), supervisor=supervisor)
        infos: list[RankInfo] = self._exchange.share(own, RankInfo)
        # All ranks raise, so that they take the next folder together.
        if any(info.is_held_by_task for info in infos):
            raise HeldByTask(f"{self._directory} is in use by another task of this Slurm step")
        supervisors = {(info.boot_id, info.host, info.supervisor) for info in infos}
        if supervisor and len(supervisors) > 1 and self._exchange.rank == 0:
            logger.warning(NOT_ONE_JOB)
        groups: dict[object, list[int]] = {}
        for rank, info in enumerate(infos):
            groups.setdefault((info.boot_id, info.host, info.launcher), []).append(rank)
        self.groups = [tuple(ranks) for ranks in groups.values()]
        self._hosts = [info.node_name or info.host for info in infos]
        require_job_size(len(infos), len(self.groups))
        for rank, info in enumerate(infos):
            self._require_same(rank, info, infos[0])

    def connect(self, *, stays: bool = False) -> AgentClient:
        """Connect to this node's agent, starting it if necessary.

        With `stays`, this process tells the agent that it can outlive another rank.
        """
        hello = Hello(
            role="worker",
            pid=host.current_pid(),
            rank=self._exchange.rank,
            world_size=self._exchange.world_size,
            stays=stays,
            keeper_pid=int(environment("UNBROKEN_KEEPER_PID", "0"))
            or (host.parent_pid() if environment("TORCHELASTIC_RUN_ID") else 0),
        )
        exchange, first_rank = self._exchange, self.first_rank

        def open_link() -> AgentClient:
            start = exchange.rank == first_rank
            return AgentClient.open(
                self._directory,
                hello,
                self._clock,
                start=start,
                lineage=self._lineage,
                first_rank=first_rank,
            )

        # A job of several launchers counts as a cluster even if it has shrunk to one node.
        is_cluster = len(self.groups) > 1 or bool(environment(ROUND_VARIABLE))
        if is_cluster:
            self._on_each_node(lambda: self._dismiss_stale_agents(hello.keeper_pid))
        opened = self._on_each_node(open_link)
        link = together(exchange, lambda: opened or open_link())
        if is_cluster:
            # Each rank lists its node's agent first, and then the retired ones.
            ids = exchange.share([one.agent_id for one in (link, *self._retired)], list[str])
            active = {ids[ranks[0]][0]: ranks for ranks in self.groups[1:]}
            self.followers = {retired: () for of_rank in ids for retired in of_rank[1:]}
            self.followers |= active
            self._close_retired(active)  # another node on this machine has taken over their ranks
        return link

    def plan(self, link: AgentClient, begin: Begin, elsewhere: str = "") -> Plan:
        """Return the agent's first plan on all ranks, or raise its error.

        `elsewhere` is the previous attempt's folder, if different.

        A *provisional* plan is asked for again once the followers have joined, because they may
        have a later step.
        """
        more, begin = begin.in_packets()
        for message in more:
            on_rank_0(self._exchange, partial(link.send, message))
        plan = self.request_plan(link, begin, elsewhere)
        self._join_agents(link)
        return self.request_plan(link, Replan()) if plan.is_provisional else plan

    def request_plan(
        self, link: AgentClient, question: Begin | Replan | Bad, elsewhere: str = ""
    ) -> Plan:
        """Have rank 0 ask its agent for a plan, and return it on all ranks.

        While the agent downloads, it answers `Wait` now and then. Each answer is shared with all
        ranks, so that no collective times out.
        """
        rank, reason = self._exchange.rank, ""
        deadline_s = self._clock.monotonic() + TASK_TIMEOUT_S
        while True:
            ask = lambda is_asked=bool(reason): self._ask_for_plan(  # noqa: E731
                link, question, elsewhere, is_asked=is_asked
            )
            answer = self._exchange.share(on_rank_0(self._exchange, ask), Plan | Wait | None)[0]
            if isinstance(answer, Plan):
                return answer
            assert isinstance(answer, Wait)
            if rank == 0 and answer.text != reason:
                logger.info(answer.text)
            reason = answer.text
            if self._clock.monotonic() >= deadline_s:
                raise TimeoutError(f"no plan after {TASK_TIMEOUT_S:g} s: {reason}")

    def _join_agents(self, link: AgentClient) -> None:
        """Connect the followers to the coordinator.

        Call before reading a checkpoint: this proves that the folder is shared.
        """
        if self.followers:
            listen = Listen(host=environment("MASTER_ADDR") or host.hostname())
            answer = self._on_each_node(
                lambda: None if self.first_rank else link.ask(listen, Join)[0]
            )
            invitation = self._exchange.share(answer, Join | None)[0]
            self._ask_retired(invitation)
            self._on_each_node(lambda: link.ask(invitation, Join) if self.first_rank else None)

    def locate(self, link: AgentClient, plan: Plan) -> InMemory:
        """Find the planned step in the memory of all nodes.

        Parts of it may be there even if the plan names a checkpoint.
        """
        if not self.followers and (
            plan.source == "disk" or len(plan.slots) >= plan.stored_world_size
        ):
            return InMemory(plan.slots)
        question = FindSlots(
            generation=plan.stored_generation,
            step=plan.step,
            milestone=plan.milestone,
            early=plan.early,
        )

        def ask() -> tuple[FindSlots, bytes]:
            found = link.ask(question, FindSlots)[0]
            return found, read_secret(self._directory, found.secret_file, self._clock)

        found, secret = together(self._exchange, ask)
        first = self.first_rank
        here = [part for answer in (found, *self._ask_retired(question)) for part in answer.parts]
        parts = self._exchange.share(
            here if self._exchange.rank == first else (), tuple[SnapshotPart, ...]
        )
        routes = Routes.load(self._directory, self._lineage, first)
        # `parts` is indexed by rank, and only a node's first rank has any. Each node starts with
        # the one after it, so that they do not all ask the same peer.
        order = routes.prefer([*range(first + 1, len(parts)), *range(first)])
        others = [
            routes.routed(part, node_rank) for node_rank in order for part in parts[node_rank]
        ]
        if plan.source == "memory" and not complete_set(
            [*parts[first], *others], plan.stored_world_size
        ):
            return InMemory()
        # If this node has slots, they are its first part, which is not read as a peer's.
        return InMemory(found.slots, [*parts[first][bool(found.slots) :], *others], secret, link)

    def open_generation(self, link: AgentClient, plan: Plan, opened: Opened) -> None:
        """Have the coordinator open the plan's generation, then tell the followers."""
        on_rank_0(self._exchange, lambda: link.ask(opened, Opened))
        if self.followers:
            message = Resumed(
                generation=plan.generation, keep_step=plan.step if plan.source == "memory" else -1
            )
            # Free their memory if the step is durable.
            self._ask_retired(replace(message, keep_step=-1) if plan.state_root else message)
            self._close_retired(self.followers)
            self._on_each_node(lambda: link.ask(message, Resumed) if self.first_rank else None)

    def _ask_retired(self, message: Echoed) -> list[Echoed]:
        answers = []
        for link in self._retired:
            # If a retired agent fails, its snapshots are read from a copy or from storage.
            with contextlib.suppress(UnbrokenError, OSError):
                answers.append(link.ask(message, type(message))[0])
        return answers

    def _close_retired(self, agents: Container[str]) -> None:
        for link in [link for link in self._retired if link.agent_id in agents]:
            self._retired.remove(link)
            link.close()

    def _ask_for_plan(
        self, link: AgentClient, question: Begin | Replan | Bad, elsewhere: str, *, is_asked: bool
    ) -> Plan | Wait:
        try:
            answers: tuple[type[Plan], type[Wait]] = Plan, Wait
            found = link.expect(answers) if is_asked else link.ask(question, answers)
            return found[0]  # type: ignore[return-value]  # mypy joins the two
        except NoCheckpoint as error:
            moved = f"; the attempt before trained in {elsewhere}" if elsewhere else ""
            hint = (
                f"{moved}. {SAME_FOLDER}"
                if isinstance(question, Begin) and question.restart_count
                else ""
            )
            # Most of what the agent says names the folder already.
            named = str(error).removeprefix(f"{self._directory}: ")
            raise NoCheckpoint(f"{self._directory}: {named}{hint}") from None

    def _index_of(self, rank: int) -> int:
        return next(index for index, ranks in enumerate(self.groups) if rank in ranks)

    def _name(self, rank: int) -> str:
        return f"node {self._index_of(rank)} ({self._hosts[rank]})"

    def _require_same(self, rank: int, info: RankInfo, first: RankInfo) -> None:
        if info.real_folder != first.real_folder and rank in self.groups[0]:
            names = " and ".join(sorted((first.real_folder, info.real_folder)))
            raise ValueError(
                f"the ranks name 2 run folders, {names}: give all the same one. {SAME_FOLDER}"
            )
        folder = first.folder if info.real_folder == first.real_folder else info.folder
        compared = {
            "unbroken version": (info.version, first.version),
            "run folder": (folder, first.folder),
            "lineage": (info.lineage, first.lineage),
        }
        if info.build and first.build:
            compared["unbroken build"] = (info.build, first.build)
        for what, (found, expected) in compared.items():
            if found != expected:
                raise Refused(
                    f"{self._name(rank)} has the {what} {found}, but {self._name(0)} has "
                    f"{expected}. Use the same on all nodes"
                )

    def _on_each_node(self, action: Callable[[], T]) -> T | None:
        """Run `action` on the first rank of each node.

        An error is raised on all ranks, and names its node.
        """

        def act() -> T | None:
            try:
                return action() if self._exchange.rank == self.first_rank else None
            except UnbrokenError as error:
                if len(self.groups) > 1:
                    error.args = (f"{self._name(self._exchange.rank)}: {error}",)
                raise

        return together(self._exchange, act)

    def _dismiss_stale_agents(self, keeper_pid: int) -> None:
        """Retire the agents that served this launcher under other ranks.

        A former coordinator must exit, because it holds the lease.
        """
        hello = Hello(role="observer", pid=host.current_pid())
        for first_rank in set(local_agents(self._directory, self._lineage)) - {self.first_rank}:
            # The agent may be gone already, or belong to another node on this machine.
            with contextlib.suppress(UnbrokenError, OSError):
                link = AgentClient.open(
                    self._directory,
                    hello,
                    self._clock,
                    start=False,
                    lineage=self._lineage,
                    first_rank=first_rank,
                )
                with contextlib.ExitStack() as stack:
                    stack.callback(link.close)
                    link.ask(Dismiss(keeper_pid=keeper_pid), Dismiss)
                    if first_rank:
                        self._retired.append(link)
                        stack.pop_all()
                        continue
                    deadline_s = self._clock.monotonic() + REPLY_TIMEOUT_S
                    while link.lost is None and self._clock.monotonic() < deadline_s:
                        self._clock.sleep(0.01)
                        link.poll()
