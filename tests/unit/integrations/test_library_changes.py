"""The check for private names. tests/e2e/trainers/test_renamed_names.py has whole jobs."""

import importlib
import os
import sys
import time
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import unbroken
from tests.rigs.forked_ranks import engine
from unbroken.compat import private_names
from unbroken.compat.private_names import BY_CLASS, TORCH, missing_names
from unbroken.integrations import library_changes
from unbroken.integrations.megatron import kept_batch
from unbroken.integrations.torchtitan.loop import TitanLoop, loop_for
from unbroken.reporting.status import status_before_run
from unbroken.store.tiers.choose import tier_at
from unbroken.worker.job_files import own_checkpoints

pytestmark = pytest.mark.usefixtures("runtime")

MODULES = {
    "torch.DistributedDataParallel": "torch.nn.parallel",
    "torch.DTensor": "torch.distributed.tensor",
    "torch.FSDPModule": "torch.distributed.fsdp",
    "torch.FullyShardedDataParallel": "torch.distributed.fsdp",
    "torch.GradScaler": "torch.amp",
    "torch.LazyModuleMixin": "torch.nn.modules.lazy",
    "torchdata.StatefulDataLoader": "torchdata.stateful_dataloader",
    "accelerate.Accelerator": "accelerate",
    "transformers.Trainer": "transformers",
    "lightning.Trainer": "lightning.pytorch",
    "lightning.StochasticWeightAveraging": "pytorch_lightning.callbacks",
    "lightning.ModelPruning": "pytorch_lightning.callbacks",
    "torchtitan.CheckpointManager": "torchtitan.components.checkpointer.dcp",
}


@pytest.fixture
def kind(key, monkeypatch):
    """The class that a key names. torchtitan is installed apart, and hidden again afterwards."""
    if key.startswith("torchtitan."):
        monkeypatch.syspath_prepend(engine("torchtitan").split(os.pathsep)[0])
    yield getattr(importlib.import_module(MODULES[key]), key.partition(".")[2])
    for name in [name for name in sys.modules if name.startswith("torchtitan")]:
        del sys.modules[name]


@pytest.mark.parametrize("key", BY_CLASS)
def test_each_name_is_there_and_its_loss_is_noticed(key, kind, monkeypatch):
    assert private_names.missing_for([kind]) == []
    for table in (TORCH, BY_CLASS[key]):
        for owner, names in list(table.items()):
            for name in names.split():
                monkeypatch.setitem(table, owner, f"{name}_gone")
                (missing,) = private_names.missing_for([kind])
                assert missing.endswith(f".{name}_gone")
            monkeypatch.setitem(table, owner, names)


def test_a_name_counts_only_for_a_job_that_needs_it(monkeypatch):
    monkeypatch.setitem(BY_CLASS["torch.DTensor"], "", "_gone")
    assert missing_names([nn.Linear(1, 1)]) == []


def train(directory, **options):
    torch.manual_seed(0)
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = unbroken.follow(directory, model=model, optimizer=optimizer, **options)
    for step in run.steps(4):
        loss = model(torch.ones(2)).sum()
        loss.backward()
        if step % 2:
            optimizer.step()
        assert run.step(loss) == step % 2
    return run.completed, model.weight.tolist()


def test_a_script_that_relies_on_our_saves_is_refused(directory, monkeypatch):
    monkeypatch.setitem(TORCH, "torch:Tensor", "_gone")
    with pytest.raises(unbroken.Refused, match=r"cannot be protected.*torch.Tensor._gone"):
        train(directory)
    with pytest.raises(unbroken.Refused, match="cannot be protected"):
        library_changes.fits_libraries(directory)
    assert not directory.exists()


def test_a_new_attached_job_trains_unprotected_and_its_status_says_why(
    directory, monkeypatch, capsys
):
    train(directory)
    monkeypatch.setitem(TORCH, "torch:Tensor", "_gone")
    monkeypatch.setattr(library_changes, "may_train_plain", lambda _: True)
    monkeypatch.setattr(own_checkpoints, "_is_turned_off", False)
    new = directory.with_name("new")
    assert not library_changes.fits_libraries(new)
    assert capsys.readouterr().err.count("have no torch.Tensor._gone") == 1
    status = status_before_run(tier_at(new), time.time() + 3600)
    assert status.state == "unprotected" and "torch.Tensor._gone" in status.detail
    with pytest.raises(unbroken.Refused, match="holds a run"):
        library_changes.fits_libraries(directory)
    with pytest.raises(unbroken.Refused, match="cannot be protected"):
        library_changes.fits_libraries(new, options={"if_unprotected": "stop"})


@pytest.mark.parametrize(
    ("module", "old_package", "remedy"),
    [
        ("transformers", "transformers", "needs transformers 4.46 or newer. Upgrade it"),
        ("pytorch_lightning", "pytorch-lightning", "needs pytorch-lightning 2.5 or newer. Upgrade"),
        ("megatron.core", "megatron-core", "needs megatron-core 0.16 or newer. Upgrade it"),
        ("pytorch_lightning", "lightning", "or an earlier version of that library"),
        ("torch", "transformers", "or an earlier version of that library"),
    ],
)
def test_the_remedy_is_an_upgrade_if_the_library_that_lacks_a_name_is_too_old(
    directory, tmp_path, monkeypatch, module, old_package, remedy
):
    record = tmp_path / "site" / f"{old_package.replace('-', '_')}-0.1.dist-info"
    record.mkdir(parents=True)
    (record / "METADATA").write_text(f"Name: {old_package}\nVersion: 0.1\n")
    monkeypatch.syspath_prepend(record.parent)
    monkeypatch.setattr(library_changes, "missing_names", lambda _: [f"{module}.Trainer._gone"])
    with pytest.raises(unbroken.Refused, match=remedy):
        library_changes.fits_libraries(directory)


def test_megatrons_batch_is_described_without_its_private_globals(monkeypatch):
    for name in ("megatron.training.global_vars", "megatron.core.num_microbatches_calculator"):
        monkeypatch.setitem(sys.modules, name, SimpleNamespace())
    assert kept_batch.keep_default_batch(None, lambda split: split) is None
    assert kept_batch._ramp_sizes(SimpleNamespace(rampup_batch_size=["8", "4", "100"])) == [8, 4]


@pytest.mark.parametrize("layout", [{}, {"engine": SimpleNamespace()}], ids=["0.3", "0.4"])
def test_an_unknown_torchtitan_is_told_by_its_missing_names(directory, monkeypatch, layout):
    monkeypatch.setattr(TitanLoop, "package", "")  # it is not installed here
    trainer = SimpleNamespace(**layout)
    loop = loop_for(trainer)(trainer, directory, if_unprotected="stop")
    with pytest.raises(unbroken.Refused, match="parallel"), loop:
        pass
