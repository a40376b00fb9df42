"""Ray Train jobs whose workers are killed, each followed by the same training without unbroken:
`python ray_job.py FOLDER NAME...`.

Rank 0 writes both digests of the weights to FOLDER/NAME.json. UNBROKEN_FAULTS supplies the kills.
"""

import hashlib
import json
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import ray
import ray.train
import torch
from ray.train.torch import TorchTrainer

EPOCHS = 2


def digest(parameters):
    return hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in parameters)).hexdigest()


def follow(folder, is_kept):
    """Run the example.

    Without unbroken, `follow` is replaced by the loops that the example's comments name.
    """
    import unbroken
    from examples.train_ray import train

    real, given = unbroken.follow, {}

    def replacement(*args, **options):
        given.update(options)
        plain = SimpleNamespace(
            epochs=range, batches=lambda: options["loader"], step=lambda loss: None, loss=0.0
        )
        return real(*args, **options) if is_kept else plain

    with mock.patch.object(unbroken, "follow", replacement):
        train({"folder": str(folder), "epochs": EPOCHS})
    return given["model"]


def huggingface(folder, is_kept):
    from ray.train.huggingface.transformers import RayTrainReportCallback, prepare_trainer

    from tests.scripts.trainer_run import make
    from unbroken.integrations.huggingface import UnbrokenCallback

    ours = [UnbrokenCallback(folder, lose_at_most="10 steps")] if is_kept else []
    options = {
        "num_train_epochs": 6,
        "eval_strategy": "no",
        "metric_for_best_model": None,
        "greater_is_better": None,
    }
    trainer = prepare_trainer(
        make(folder.with_suffix(".output"), RayTrainReportCallback(), *ours, **options)
    )
    trainer.train()
    return trainer.model


def lightning(folder, is_kept):
    from lightning.pytorch import Trainer
    from lightning.pytorch.demos.boring_classes import BoringModel
    from ray.train.lightning import RayDDPStrategy, RayLightningEnvironment, prepare_trainer

    from unbroken.integrations.lightning import UnbrokenCallback

    torch.manual_seed(0)
    model, loader = (
        BoringModel(),
        torch.utils.data.DataLoader(torch.randn(64, 32), batch_size=2, shuffle=True),
    )
    trainer = Trainer(
        strategy=RayDDPStrategy(),
        plugins=[RayLightningEnvironment()],
        callbacks=[UnbrokenCallback(folder, lose_at_most="10 steps")] if is_kept else [],
        max_epochs=EPOCHS,
        limit_val_batches=0,
        **dict.fromkeys(
            ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False
        ),
    )
    prepare_trainer(trainer).fit(model, loader)
    return model


def train(config):
    for name in config["names"]:
        result = config["folder"] / f"{name}.json"
        if not result.exists():
            digests = [
                digest(JOBS[name](config["folder"] / name, is_kept).parameters())
                for is_kept in (True, False)
            ]
            if ray.train.get_context().get_world_rank() == 0:
                result.write_text(json.dumps(digests))


JOBS = {"follow": follow, "huggingface": huggingface, "lightning": lightning}

if __name__ == "__main__":
    folder, names = Path(sys.argv[1]), sys.argv[2:]
    ray.init(num_cpus=3, include_dashboard=False, object_store_memory=80 << 20)
    failures = ray.train.FailureConfig(max_failures=len(names))
    TorchTrainer(
        train,
        train_loop_config={"folder": folder, "names": names},
        scaling_config=ray.train.ScalingConfig(num_workers=2),
        run_config=ray.train.RunConfig(
            storage_path=str(folder / "results"), failure_config=failures
        ),
    ).fit()
