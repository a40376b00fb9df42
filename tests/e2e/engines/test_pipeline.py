"""A loop of pipeline stages saves through the integration with
torch.distributed.checkpoint (I13).
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.rigs.paths import ROOT
from tests.rigs.ranks import run_ranks

pytestmark = pytest.mark.long


def test_I13_stages_go_on_to_the_same_bits_where_the_model_is_cut_elsewhere(tmp_path: Path) -> None:
    printed = run_ranks(
        [str(ROOT / "tests/scripts/pipelined.py"), str(tmp_path / "run")],
        2,
        {"PYTHONPATH": str(ROOT)},
    )
    ranks = [json.loads(text.splitlines()[-1]) for text in printed]
    assert [len(after) for _, after in ranks] == [4, 2]
    assert ranks[0][0] | ranks[1][0] == ranks[0][1] | ranks[1][1]
