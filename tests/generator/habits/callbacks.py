"""Callbacks and hooks whose state is more than a dict of numbers."""

from tests.generator.catalogue import habit

habit(
    "state",
    "checkpoint_holds_objects",
    40,
    "darts",
    needs="lightning",
    imports="import lightning",
    top="""
    class Keeper(lightning.Callback):
        def __init__(self):
            self.noise = torch.nn.Softplus()

        def on_train_batch_start(self, trainer, module, batch, _):
            self.noise = torch.nn.Softplus(beta=self.noise.beta + 0.25)
            batch += 0.1 * self.noise(batch)

        def on_save_checkpoint(self, trainer, module, checkpoint):
            checkpoint.update(noise=self.noise, first_layer=module.layers[0])

        def on_load_checkpoint(self, trainer, module, checkpoint):
            self.noise, module.layers[0] = checkpoint["noise"], checkpoint["first_layer"]
    """,
    callbacks="callbacks.append(Keeper())",
)
habit(
    "state",
    "first_epoch_stays_best",
    40,
    "lightning-hydra-template",
    needs="lightning",
    callbacks="""
    saver = lightning.pytorch.callbacks.ModelCheckpoint
    callbacks.append(saver(f"{out}/best", monitor="step", save_last=True))
    """,
)
habit(
    "writes",
    "logs_validation_batches",
    30,
    "Matcha-TTS",
    needs="lightning",
    callbacks="""
    def validation_step(self, batch):
        self.log("validated", self.layers(batch).mean(), on_step=True, on_epoch=False)

    Net.validation_step = validation_step
    Net.val_dataloader = lambda self: torch.utils.data.DataLoader(torch.eye(4))
    """,
)
habit(
    "writes",
    "logs_at_epoch_start",
    30,
    "nequip",
    needs="lightning",
    callbacks='callbacks.append(lightning.pytorch.callbacks.LearningRateMonitor("epoch"))',
)
habit(
    "state",
    "loads_into_constant",
    30,
    "nequip",
    needs="lightning",
    imports="import lightning",
    top="""
    class Jitter(lightning.Callback):
        def __init__(self):
            self.generator = torch.Generator().manual_seed(1)
            self.first_state = self.generator.get_state()

        def on_train_batch_start(self, trainer, module, batch, _):
            batch += 0.1 * torch.rand((), generator=self.generator)

        def state_dict(self):
            return {"random": self.generator.get_state()}

        def load_state_dict(self, state):
            self.first_state = state["random"]
    """,
    callbacks="callbacks.append(Jitter())",
)
habit(
    "state",
    "checkpoint_holds_label_names",
    30,
    "pytorch-forecasting",
    needs="lightning",
    imports="import lightning\nimport numpy as np",
    top="""
    class LabelNames(lightning.Callback):
        def __init__(self):
            self.names = np.array(["low", "high"], dtype=object)

        def on_train_batch_start(self, trainer, module, batch, index):
            batch += 0.01 * len(self.names[index % 2])

        def on_save_checkpoint(self, trainer, module, checkpoint):
            checkpoint["names"] = self.names

        def on_load_checkpoint(self, trainer, module, checkpoint):
            self.names = checkpoint["names"]
    """,
    callbacks="callbacks.append(LabelNames())",
)
habit(
    "state",
    "replaced_baseline",
    30,
    "rl4co",
    needs="lightning",
    excludes="ranks",  # DDP refuses the unused parameters
    callbacks="""
    class Challenge(lightning.Callback):
        def setup(self, trainer, module, stage):
            module.baseline = torch.nn.Linear(5, 1)

        def on_train_epoch_end(self, trainer, module):
            module.baseline = torch.nn.Linear(5, 1)

    callbacks.append(Challenge())
    """,
)
habit(
    "state",
    "new_dataset_each_epoch",
    30,
    "rl4co",
    needs="lightning",
    callbacks="""
    class Problems(torch.utils.data.Dataset):
        def __init__(self, rows):
            self.rows = rows

        def __len__(self):
            return len(self.rows)

        def __getitem__(self, index):
            return self.rows[index]

    class Renewal(lightning.Callback):
        def setup(self, trainer, module, stage):
            module.problems = Problems(torch.rand(32, 5))
            trainer.reload_dataloaders_every_n_epochs = 1

        def on_train_epoch_end(self, trainer, module):
            module.problems = Problems(torch.rand(32, 5))

    Net.train_dataloader = lambda self: torch.utils.data.DataLoader(self.problems, 8)
    loader = None
    callbacks.append(Renewal())
    """,
)
habit(
    "state",
    "flag_guards_a_change",
    30,
    needs="lightning",
    callbacks="""
    class Shrink(lightning.Callback):
        has_shrunk = False

        def on_train_batch_end(self, trainer, module, *_):
            if trainer.global_step >= 2 and not self.has_shrunk:
                self.has_shrunk = True
                next(module.parameters()).data.mul_(0.5)

    callbacks.append(Shrink())
    """,
)
habit(
    "state",
    "hooks_around_a_fit",
    30,
    needs="lightning",
    callbacks="""
    class Blend(lightning.Callback):
        def on_train_start(self, trainer, module):
            self.first = model[0].bias.detach().clone()

        def on_train_epoch_start(self, trainer, module):
            if trainer.current_epoch == 0:
                self.share = 0.5

        def on_train_epoch_end(self, trainer, module):
            if trainer.current_epoch == 0:
                trainer.gradient_clip_val = 0.1

        def on_train_end(self, trainer, module):
            mark("after")
            model[0].bias.data.lerp_(self.first, self.share)

    callbacks.append(Blend())
    """,
)
