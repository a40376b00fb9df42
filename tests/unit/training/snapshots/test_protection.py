"""Which failed saves leave a run unprotected (I21)."""

from types import SimpleNamespace

import pytest

from unbroken.agent.client import AgentClient
from unbroken.core.errors import GaveUp
from unbroken.core.protocol.messages import Committed, Failed
from unbroken.training.config import configure
from unbroken.training.snapshots.protection import Protection


def watch():
    notes = []
    link = AgentClient(SimpleNamespace(send=lambda note, _: notes.append(note.facts)), None)
    link._on_notification(
        Committed(step=10, generation=0, milestone=False, state_root="", seconds=0.0)
    )
    settings = SimpleNamespace(config=configure("1s", "auto", {"if_unprotected": "stop"}))
    connections = SimpleNamespace(link=link, exchange=SimpleNamespace(rank=0))
    return Protection(settings, connections, 0), link, notes


@pytest.mark.parametrize(
    ("cause", "remedy"), [({}, "free space"), ({"diverged": True}, "reduce their gradients")]
)
def test_I21_a_failed_save_counts_once_training_has_gone_on(cause, remedy):
    protection, link, notes = watch()
    link.failures.append(Failed(step=20, generation=0, text="/model/weight", **cause))
    protection.review(21, last=False)
    protection.stop_if_asked()
    assert notes == [], "a rank may have died, and then the job restarts"
    protection.review(22, last=False)
    assert [(note["since"], note["step"]) for note in notes] == [(10, 20)]
    with pytest.raises(GaveUp, match=f"not protected since step 10: /model/weight.*{remedy}"):
        protection.stop_if_asked()
    link._on_notification(
        Committed(step=30, generation=0, milestone=False, state_root="", seconds=0.0)
    )
    protection.review(31, last=False)
    protection.stop_if_asked()


@pytest.mark.parametrize(
    "failure",
    [
        {"step": 20, "poisoned": True},
        {"step": 20, "fenced": True},
        {"step": 20, "abandoned": True},
        {"step": 5},
    ],
)
def test_a_failure_that_is_handled_elsewhere_or_overtaken_does_not_count(failure):
    protection, link, notes = watch()
    link.failures.append(Failed(generation=0, text="", **failure))
    protection.review(20, last=True)
    assert notes == []
