from types import SimpleNamespace
from typing import ParamSpec, TypeVar, TypeVarTuple

import pytest

from unbroken.state.discovery.entries import attributes_of


@pytest.mark.parametrize("kind", [TypeVar, ParamSpec, TypeVarTuple])
def test_a_type_variable_has_no_attributes_to_search(kind):
    assert attributes_of(kind("T")) is None
    assert attributes_of(SimpleNamespace(count=1)) == {"count": 1}
