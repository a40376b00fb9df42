"""A forgotten ReduceLROnPlateau is found at the first start."""

import pytest
import torch

from unbroken.state.parts import Parts
from unbroken.training.schedulers import warn_of_unsaved_plateau


@pytest.mark.parametrize("is_saved", [False, True])
def test_a_plateau_scheduler_that_is_not_saved_is_named(capsys, is_saved):
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))])
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
    warn_of_unsaved_plateau(
        Parts({}, {"": optimizer}, extras={"own": {"plateau": scheduler}} if is_saved else {})
    )
    assert ("ReduceLROnPlateau that is not saved" in capsys.readouterr().err) != is_saved
