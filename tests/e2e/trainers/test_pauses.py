"""A callback that ends a training early has either paused it or finished it (I25)."""

from datetime import timedelta

import pytest

import unbroken
from tests.rigs.noisy_loaders import SLOW_DISK
from tests.scripts.held_state import Keeper, hugging_face, lightning

pytestmark = pytest.mark.filterwarnings(SLOW_DISK)


def stopper(driver, step, *, by_metrics=False):
    from lightning.pytorch import Callback
    from transformers import TrainerCallback

    class Limit(TrainerCallback if driver is hugging_face else Callback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == step

        def on_train_batch_end(self, trainer, *_):
            trainer.should_stop |= trainer.global_step == step

    class Converged(Limit):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == step and not state.best_metric

        def on_train_batch_end(self, trainer, *_):
            trainer.should_stop |= trainer.global_step == step and not trainer.callback_metrics

    return [Converged() if by_metrics else Limit()]


def ending(directory):
    certificate = unbroken.open(directory).certify()
    return certificate.final_step, certificate.finished


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("step", [3, pytest.param(6, marks=pytest.mark.long)])
@pytest.mark.parametrize("driver", [hugging_face, lightning])
def test_I25_a_pause_holds_in_a_restart_and_the_next_launch_ends_in_the_plain_bits(
    directory, driver, step, monkeypatch
):
    paused = driver(directory, Keeper, callbacks=stopper(driver, step))
    assert ending(directory) == (step, False)
    with monkeypatch.context() as patch:
        patch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
        assert driver(directory, Keeper, callbacks=stopper(driver, step)) == paused
    assert ending(directory) == (step, False)
    assert driver(directory, Keeper, callbacks=stopper(driver, step)) == driver(None, Keeper)
    assert ending(directory) == (8, True)


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("driver", [hugging_face, lightning])
def test_early_stopping_is_a_finish(directory, driver):
    for _ in range(2):
        driver(directory, Keeper, callbacks=stopper(driver, 3, by_metrics=True))
        assert ending(directory) == (3, True)


@pytest.mark.long
def test_each_launch_gets_lightnings_max_time(directory):
    from lightning.pytorch.callbacks import Timer

    class HourPerStep(Timer):
        def on_train_batch_start(self, *_):
            self._offset += 3600

    for expected in (3, False), (6, False), (8, True):
        weights = lightning(directory, Keeper, callbacks=[HourPerStep(timedelta(hours=2.5))])
        assert ending(directory) == expected
    assert weights == lightning(None, Keeper)
