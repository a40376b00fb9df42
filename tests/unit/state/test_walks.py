"""A model is walked once per snapshot, and anew for the next."""

import gc

import pytest
from torch import nn

from unbroken.core.interpreter.garbage import without_collections
from unbroken.state import names
from unbroken.state.walks import unchanging


def test_a_walk_is_reused_for_the_same_model_and_only_inside_the_block():
    model = nn.Sequential(nn.Linear(1, 1))
    with unchanging():
        assert names.modules(model) is names.modules(model)
        assert [len(names.modules(nn.Sequential(*[nn.ReLU()] * num))) for num in range(4)] == [
            1,
            2,
            3,
            4,
        ]
    model.append(nn.ReLU())
    assert len(names.modules(model)) == 3
    with unchanging():
        assert len(names.modules(model)) == 3


@pytest.mark.parametrize("was_enabled", [True, False])
def test_the_collector_is_left_as_the_script_has_set_it(was_enabled):
    (gc.enable if was_enabled else gc.disable)()
    try:
        with pytest.raises(KeyError), without_collections():
            assert not gc.isenabled()
            raise KeyError
        assert gc.isenabled() == was_enabled
    finally:
        gc.enable()
