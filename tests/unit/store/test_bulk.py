"""Deleting many objects of a tier that has no bulk request."""

from types import SimpleNamespace

import pytest

from unbroken.core.errors import Transient
from unbroken.store.tiers.bulk import delete_all


@pytest.mark.parametrize("num", [0, 16, 17, 65, 5000])
def test_a_failed_deletion_affects_no_other(num):
    tried, paths = [], [str(number) for number in range(num)]

    def delete(path):
        tried.append(path)
        if path.endswith("7"):
            raise Transient("busy")

    assert list(delete_all(SimpleNamespace(delete=delete), paths)) == [
        path for path in paths if not path.endswith("7")
    ]
    assert sorted(tried) == sorted(paths)
