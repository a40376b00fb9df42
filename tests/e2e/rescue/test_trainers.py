"""Workers of unchanged trainer scripts are killed from outside, at moments that the job does not
choose.
"""

import pytest

from tests.rigs.outside_kills import campaign

pytestmark = [
    pytest.mark.long,
    pytest.mark.warm,
    pytest.mark.timeout(600),
    pytest.mark.usefixtures("runtime"),
]


@pytest.mark.parametrize("integration", ["hugging_face", "lightning", "accelerate"])
@pytest.mark.deadline
def test_I18_replicas_stand_in_for_a_rank_that_is_killed_from_outside(tmp_path, integration):
    # Rare snapshots leave most steps to a rescue. Without any, the ranks would never compare the
    # teacher, which first changes in step 3, and none could stand in for another.
    rare = {"UNBROKEN_SNAPSHOT_EVERY": "4 steps"}
    is_equal, found = campaign(tmp_path, integration, 5, env=rare)
    assert is_equal and len(found) == 5
    assert any(one.stood_in_for and one.resumed == one.finished for one in found), [
        one.reasons for one in found
    ]


@pytest.mark.parametrize("keeper", ["Heads", "Sharded", "TokenShards"])
def test_I24_held_state_without_a_replica_is_restored_on_each_rank(tmp_path, keeper):
    is_equal, found = campaign(
        tmp_path, "accelerate", 2, keeper=keeper, env={"UNBROKEN_LOSE_AT_MOST": "1 steps"}
    )
    assert is_equal and len(found) == 2 and all(one.resumed for one in found)
