"""The trainings of `noisy_loaders`, with failures in their evaluations and saves."""

import os
import warnings

import unbroken
from tests.rigs import noisy_loaders
from tests.rigs.noisy_loaders import Failure


class Faults:
    """Fails once at each given (place, step), and lists what all starts have done."""

    def __init__(self, *planned):
        self.planned, self.passed, self.log = list(planned), [], []

    def at(self, place, step):
        self.passed.append((place, step))
        if (place, step) in self.planned:
            self.planned.remove((place, step))
            raise Failure

    def steps(self, place="step"):
        return [step for found, step in self.passed if found == place]


def until_done(driver, directory, loading, faults, **options):
    """Start the script until it ends, and return its outcome."""
    while True:
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", unbroken.SaveWarning)
                outcome = driver(directory, loading, faults, **options)
        except Failure:
            continue
        assert not faults.planned, faults.planned
        return outcome


def hugging_face(directory, loading, faults, callbacks=(), **arguments):
    from transformers import Trainer

    class Failing(Trainer):
        def train(self, *args):
            for make in callbacks:
                self.add_callback(make(self))
            super().train(*args)
            faults.log = [
                {name: value for name, value in entry.items() if not _is_timing(name)}
                for entry in self.state.log_history
            ]

        def training_step(self, *args, **named):
            faults.at("step", self.state.global_step + 1)
            return super().training_step(*args, **named)

        def evaluation_loop(self, *args, **named):
            output = super().evaluation_loop(*args, **named)
            faults.at("evaluation", self.state.global_step)
            return output

        def _save_checkpoint(self, *args, **named):
            super()._save_checkpoint(*args, **named)
            faults.at("save", self.state.global_step)

    return noisy_loaders.hugging_face(
        directory, loading, trainer_type=Failing, **{"logging_steps": 2} | arguments
    ), faults.log


def lightning(directory, loading, faults, checkpoint=None, patience=None, **arguments):
    """`checkpoint` has the arguments of a ModelCheckpoint."""
    from lightning.pytorch import callbacks

    class Failing(callbacks.Callback):
        def on_train_batch_start(self, trainer, *_):
            faults.at("step", trainer.global_step + 1)

        def on_validation_epoch_end(self, trainer, module):
            if not trainer.sanity_checking:
                module.log("validated", module.validated)
                faults.at("evaluation", trainer.global_step)

        def on_save_checkpoint(self, trainer, *_):
            faults.at("save", trainer.global_step)

        def on_train_end(self, trainer, _):
            faults.log = [trainer.fit_loop.state_dict()]

    added = [
        Failing(),
        callbacks.ModelCheckpoint(os.environ["TMPDIR"], **checkpoint or {"save_top_k": 0}),
    ]
    if patience is not None:
        added.append(callbacks.EarlyStopping("validated", patience=patience))
    return noisy_loaders.lightning(directory, loading, callbacks=added, **arguments), faults.log


def _is_timing(name):
    return name.endswith(("runtime", "per_second", "_time"))
