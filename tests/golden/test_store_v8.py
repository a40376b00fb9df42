"""A run of format 8: a Trainer has failed in the evaluation of step 3."""

import shutil
from pathlib import Path

import pytest

import unbroken
from tests.rigs.failing_evaluations import Faults, hugging_face
from tests.rigs.noisy_loaders import Loading
from tests.rigs.spec_reader import Folder
from unbroken.loggers.rows import Rows
from unbroken.store.tiers.disk import DiskTier

RUN = Path(__file__).parent / "v8" / "run"

pytestmark = [
    pytest.mark.filterwarnings("ignore::unbroken.EnvironmentChanged"),
]


def test_the_format_page_is_enough_to_read_it():
    folder = Folder(RUN)
    commit = folder.visible()[-1]
    assert (commit["step"], commit["early"]) == (3, True)
    assert folder.pieces(commit)[0, "/loader/pending/requests/should_evaluate"] == b"\x01"


def test_it_verifies_and_its_last_row_waits_for_the_evaluation():
    assert unbroken.open(RUN).certify().problems == []
    assert Rows(DiskTier(str(RUN))).committed() == 2


@pytest.mark.parametrize("lineage", ["main", "branch"])
def test_it_resumes_with_that_evaluation(directory, monkeypatch, lineage):
    shutil.copytree(RUN, directory)
    if lineage != "main":
        unbroken.open(directory).branch(3, lineage)
        monkeypatch.setenv("UNBROKEN_LINEAGE", lineage)
    faults = Faults()
    hugging_face(directory, Loading(), faults, max_steps=4)
    assert faults.passed[:2] == [("evaluation", 3), ("step", 4)]
    assert unbroken.open(directory, lineage=lineage).certify().problems == []
