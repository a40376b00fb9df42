"""`Session.recover`: what each cause asks of the agent, in which order, and what it does to the
state.
"""

from types import SimpleNamespace

import pytest
import torch

from tests.rigs.idle_drivers import driver_of
from tests.rigs.thread_exchange import all_ranks
from tests.rigs.tiny_run import end_agent, loss_of, open_run, train
from unbroken.agent.client import AgentClient
from unbroken.core.errors import CheckFailed
from unbroken.core.order.deal import NO_STATE, Report
from unbroken.core.protocol.messages import Begin, Hello, Opened
from unbroken.training.config import configure
from unbroken.training.live_state import LiveState
from unbroken.training.run_loop.policies.asynchronous import MembersChange
from unbroken.training.session.causes import LostAgent, Rollback
from unbroken.training.session.context import RunContext
from unbroken.training.session.stages import Stages

pytestmark = pytest.mark.usefixtures("runtime")


@pytest.fixture
def sent(monkeypatch):
    """The messages that attach, plan and open."""
    messages, send = [], AgentClient.send

    def record(link, message, *more):
        if isinstance(message, Hello | Begin | Opened):
            messages.append(message)
        send(link, message, *more)

    monkeypatch.setattr(AgentClient, "send", record)
    return messages


@pytest.mark.checkpoints_only
@pytest.mark.parametrize(
    ("cause", "terms", "step"),
    [(Rollback(1), ("must", 1, True), 1), (LostAgent(), ("auto", None, False), 2)],
    ids=["rollback", "lost agent"],
)
def test_a_cause_attaches_plans_and_opens_the_next_generation(tmp_path, sent, cause, terms, step):
    run, weights = open_run(tmp_path / "run", total_steps=3), {}
    for batch in run:
        if run.completed == 2:
            break
        for micro in batch:
            micro.backward(loss_of(run.model, micro))
        run.step()
        run.save(wait=True)
        weights[run.completed] = run.model.body[0].weight.clone()
    session, before = run._session, run._session.generation
    generation = session.recover(cause)

    assert [type(message) for message in sent] == [Hello, Begin, Opened] * 2
    assert (sent[-2].resume, sent[-2].at_most, sent[-2].from_peers) == terms
    assert generation is session.generation
    assert (before.plan.generation, generation.plan.generation, generation.counters.step) == (
        0,
        1,
        step,
    )
    assert torch.equal(run.model.body[0].weight, weights[step])
    session._supersede()
    end_agent(tmp_path / "run")


class Forgetful:
    def __init__(self, value):
        self.value = value

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        pass


def test_I3_a_state_that_does_not_verify_opens_no_generation(tmp_path, sent):
    train(tmp_path / "run", 1, extras={"counter": Forgetful(5)})
    sent.clear()
    with pytest.raises(CheckFailed, match="differ from the checkpoint"):
        open_run(tmp_path / "run", extras={"counter": Forgetful(0)})
    assert [type(message) for message in sent] == [Hello, Begin]
    end_agent(tmp_path / "run")


def test_a_replacement_leaves_a_divergence_to_the_rollback_as_the_survivors_do(monkeypatch):
    monkeypatch.setattr(Stages, "_require_own_run", lambda stages: None)

    def rank(exchange):
        context = RunContext(
            "run",
            configure("60s", "auto", {"verify": "2%"}),
            driver_of(LiveState(None, None, exchange.device)),
            SimpleNamespace(monotonic=int),
        )
        context.connections.exchange = exchange
        context.connections.nodes = SimpleNamespace(
            discover=lambda: None, connect=lambda stays: AgentClient(None, None)
        )
        Stages(context).attach_agent(MembersChange(None, Report(NO_STATE)))
        return context.connections.link.compares_replicas

    assert all_ranks(3, rank) == [True] * 3
