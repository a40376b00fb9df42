"""A warning about a resume carries a fact. A suspicion goes to the report and the certificate."""

import re

import pytest

from tests.rigs.paths import ROOT
from tests.rigs.scripts_in_process import Script

OWN_WARNINGS = {
    "data/order_state.py": "a sampler's state_dict() has raised an error",
    "data/positioned.py": "the split of the data differs from the checkpoint's",
    "data/workers.py": "a loader's workers have been replaced",
    "integrations/loops/megatron_core.py": "the resume is past the capture of the CUDA graphs",
    "integrations/loops/reread_warning.py": "the time of an item has been measured",
    "training/own_loops/identity/job.py": "reading the data has raised an error",
    "training/own_loops/loop_state.py": "the run is finished",
    "training/own_loops/named_state.py": "a variable that the user has named is not saved",
    "training/own_loops/own_anomalies.py": "a step has had an anomaly",
    "training/own_loops/own_data.py": "the global batch differs from the checkpoint's",
    "training/own_loops/own_loop.py": "a step has been interrupted",
    "training/own_loops/spike_watch.py": "the loss has had a spike",
}
"""The modules that warn of something else than a `Finding`, each with the fact that it has seen."""


def test_each_other_warning_about_a_loop_goes_through_warn_of():
    package = ROOT / "unbroken"
    found = {
        str(path.relative_to(package))
        for folder in ("data", "integrations/loops", "training/own_loops")
        for path in (package / folder).rglob("*.py")
        if re.search(r"\b(logger\.warning|warn_once|warnings\.warn)\(", path.read_text())
    }
    assert found == OWN_WARNINGS.keys(), "pass a Finding to warn_of, or name the fact above"


LOOP = """
import hashlib, queue
{setup}
for step in range(15):
    loss = update(torch.randn(4, 8) * bool(handle))
    {body}
"""


@pytest.mark.parametrize(
    ("setup", "body"),
    [("handle = queue.SimpleQueue()", ""), ("handle = 1", "handle = hashlib.md5()")],
    ids=["of the set-up", "of the loop"],
)
def test_I34_a_right_restart_says_only_where_it_resumes(tmp_path, capsys, setup, body):
    script = Script(tmp_path, LOOP.format(setup=setup, body=body))
    script.attached(fail_after=8)
    before = script.notes()
    assert script.attached() == script.plain()
    lines = capsys.readouterr().err.splitlines()
    usual = "unbroken: (Attached to|Starting a new run|Resumed from step 6|Repeating)"
    assert [line for line in lines if not re.match(usual, line)] == []
    assert "Snapshots leave out handle" in before
    assert "A resume is not verified: handle could not be restored." in script.notes()
    assert script.findings() == ["handle could not be restored"]


def test_a_step_that_differs_names_the_suspicions(tmp_path):
    body = "handle.put(step); model[0].bias.data += handle.qsize()"
    script = Script(tmp_path, LOOP.format(setup="handle = queue.SimpleQueue()", body=body))
    script.attached(fail_after=8)
    assert "A possible cause: handle could not be restored." in script.refusal()
