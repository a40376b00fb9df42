"""What checkpoints write in a day."""

import pytest

from unbroken.agent.disk_space import DiskSpace


@pytest.mark.parametrize(("size_bytes", "is_too_much"), [(1000, False), (1 << 50, True)])
def test_only_new_packs_count_and_too_many_name_the_setting(tmp_path, size_bytes, is_too_much):
    space = DiskSpace(str(tmp_path))
    for minute in range(5):
        space.committed(minute, {"frozen": 1 << 40, str(minute): size_bytes}, 60.0 * minute)
    space.drop_ballast()
    assert space.wear.daily_bytes == 1440 * size_bytes
    assert ("UNBROKEN_LOSE_AT_MOST" in str(space.wear)) == is_too_much
