"""Train once plainly, and once for each function of unbroken with a bug injected into it on one
rank: `own_faults.py STACK FOLDER [opening]`. If it is not attached, it uses our callback.

Rank 0 prints a line of JSON for each function, and all ranks compare their own weights.
"""

import json
import logging
import os
import pkgutil
import sys

import torch
import torch.distributed as dist

from unbroken.core.launch.attachment import attachment_in_force

SHARED = [
    *(
        f"training.own_loops.own_loop:OwnLoop.{name}"
        for name in ("_step", "_record", "_require_open")
    ),
    *(
        f"training.session.checkpointer:Checkpointer.{name}"
        for name in ("flags", "stepped", "_act", "_saves_with_new_agent")
    ),
    "training.own_loops.step_queue:StepQueue._applied",
    "training.own_loops.step_checks:StepChecks.after_step",
    "training.own_loops.rank_step:RankStep.report",
    "training.session.ending:Ending.close",
    "training.live_state:LiveState.stored_pieces",
    "training.session.persistence:Persistence.drops_incomplete_snapshot",
    "training.snapshots.snapshotter:Snapshotter.take",
    "training.session.step_journal:StepJournal._send_metrics",
    "training.integrity.monitor:IntegrityMonitor.check_live_state",
    "agent.heartbeat:Heartbeat.begin",
]
OPENING = [
    "training.session.stages:Stages.verify",
    "training.session.checkpointer:Checkpointer.reserve",
    "training.recovery.nodes:Nodes.discover",
]
"""These are struck from the start, in an attached job."""
OWN = {
    "trainer": [
        "integrations.huggingface.loop:TrainerLoop.stepped",
        "integrations.adapter:digest_later",
        "training.own_loops.own_loop:MicroBatch",
    ],
    "lightning": [
        "integrations.lightning.updates:Updates.has_stepped",
        "integrations.adapter:digest_later",
        "training.own_loops.step_checks:StepChecks.before_forward",
    ],
}


class Net(torch.nn.Sequential):
    def __init__(self, arm):
        super().__init__(torch.nn.Linear(4, 4), torch.nn.Dropout(), torch.nn.Linear(4, 1))
        self.arm = arm

    def forward(self, x):
        self.arm()
        return {"loss": super().forward(x).square().mean()}


def with_trainer(net, folder):
    import transformers

    from unbroken.integrations.huggingface import UnbrokenCallback

    options = {
        "per_device_train_batch_size": 2,
        "logging_steps": 1,
        "save_strategy": "no",
        "ddp_backend": "gloo",
    }
    args = transformers.TrainingArguments(
        f"{sys.argv[2]}/out", max_steps=6, report_to=[], use_cpu=True, disable_tqdm=True, **options
    )
    callbacks = [UnbrokenCallback(folder, lose_at_most="2 steps")] if folder else []
    transformers.Trainer(
        net, args, train_dataset=[{"x": x} for x in torch.randn(24, 4)], callbacks=callbacks
    ).train()


def with_lightning(net, folder):
    import lightning

    from unbroken.integrations.lightning import UnbrokenCallback

    class Model(lightning.LightningModule):
        def training_step(self, batch, _):
            return self.net(batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    model = Model()
    model.net = net
    quiet = dict.fromkeys(
        ("logger", "enable_progress_bar", "enable_checkpointing", "enable_model_summary"), False
    )
    callbacks = [UnbrokenCallback(folder, lose_at_most="2 steps")] if folder else []
    trainer = lightning.Trainer(
        max_steps=6,
        accelerator="cpu",
        devices=dist.get_world_size(),
        strategy="ddp",
        callbacks=callbacks,
        **quiet,
    )
    trainer.fit(model, torch.utils.data.DataLoader(torch.randn(24, 4), batch_size=2, shuffle=True))


def train(folder, arm):
    torch.manual_seed(0)
    net = Net(arm)
    {"trainer": with_trainer, "lightning": with_lightning}[sys.argv[1]](net, folder)
    return [parameter.tolist() for parameter in net.parameters()]


def main():
    dist.init_process_group("gloo")
    warnings, handler = [], logging.Handler()
    handler.emit = lambda record: warnings.append(record.getMessage())
    plain = train(None, lambda: None)
    logging.getLogger("unbroken").addHandler(handler)
    for number, target in enumerate(
        OPENING if "opening" in sys.argv else SHARED + OWN[sys.argv[1]]
    ):
        module, _, path = target.partition(":")
        owner, _, name = path.rpartition(".")
        owner = pkgutil.resolve_name(f"unbroken.{module}:{owner}")
        theirs = getattr(owner, name)
        is_struck = number % dist.get_world_size() == dist.get_rank()
        faulty = (lambda *_, **__: {}["injected"]) if is_struck else theirs
        warnings.clear()
        if target in OPENING:
            setattr(owner, name, faulty)
        folder = None if attachment_in_force() else os.path.join(sys.argv[2], f"run{number}")
        weights = train(folder, lambda: setattr(owner, name, faulty))  # noqa: B023
        setattr(owner, name, theirs)
        counts = torch.tensor(
            [weights == plain, sum("after an unexpected error" in text for text in warnings)]
        )
        dist.all_reduce(counts)
        if dist.get_rank() == 0:
            print(
                json.dumps({"target": target, "equal": int(counts[0]), "warnings": int(counts[1])}),
                flush=True,
            )


if __name__ == "__main__":
    main()
