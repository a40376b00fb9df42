"""verl's worker with each combination of offloading, against a look-alike of its engine."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import torch

from tests.rigs.device_kinds import ANY_ACCELERATOR
from unbroken.integrations.verl import worker


@pytest.mark.parametrize("kind", ANY_ACCELERATOR)
@pytest.mark.parametrize("offloads_weights", [False, True])
@pytest.mark.parametrize("offloads_optimizer", [False, True])
def test_restored_moments_go_where_verl_keeps_them(kind, offloads_weights, offloads_optimizer):
    def to(device, model, optimizer, grad):
        assert optimizer and not (model or grad)
        engine.moments = engine.moments.to(device)

    engine = SimpleNamespace(
        is_param_offload_enabled=offloads_weights,
        is_optimizer_offload_enabled=offloads_optimizer,
        moments=torch.ones(1, device="cpu" if offloads_weights else kind),
        to=to,
    )
    actor = SimpleNamespace(worker_dict={"critic": SimpleNamespace(engine=engine)})
    worker.WorkerAdapter(actor, "run", None, ExitStack()).place_optimizers()
    assert engine.moments.device.type == ("cpu" if offloads_optimizer else kind)
