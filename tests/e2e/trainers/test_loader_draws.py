"""Random augmentation and loader workers give the plain script's bits under every loop driver, with and without failures (I13, I19)."""

import pytest
import torch

import unbroken
from tests.rigs import noisy_loaders as scripts
from tests.rigs.noisy_loaders import Loading, after_failures
from unbroken.data.framework import FrameworkLoader

LOADINGS = {
    "main": Loading(),
    "workers": Loading(workers=2),
    "persistent": Loading(workers=2, persistent=True),
    "stream": Loading(stream=True),
    "persistent_stream": Loading(workers=1, persistent=True, stream=True),
}
FAILURES = (0, 1, 4, 5, 8, 12)
"""An epoch has 5 steps: before any step, inside a round of the workers, before the last batch, between epochs and in later epochs."""

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.set_vital. is deprecated")


@pytest.mark.parametrize("loading", LOADINGS.values(), ids=LOADINGS)
@pytest.mark.parametrize("driver", [scripts.hugging_face, scripts.lightning, scripts.accelerate, scripts.follow])
def test_I19_a_script_that_fails_often_ends_as_the_plain_script(driver, loading, directory):
    assert after_failures(driver, directory, loading, FAILURES) == driver(None, loading)


@pytest.mark.parametrize(
    ("driver", "loading", "options"),
    [
        (scripts.hugging_face, "persistent", {"gradient_accumulation_steps": 2, "eval_on_start": True, "num_train_epochs": 4}),
        (scripts.hugging_face, "main", {"ignore_data_skip": True}),
        (scripts.hugging_face, "main", {"accelerator_config": {"dispatch_batches": True}}),
        (scripts.accelerate, "main", {"use_stateful_dataloader": True}),
        (scripts.lightning, "persistent", {"num_sanity_val_steps": 0, "limit_train_batches": 4, "limit_val_batches": 1}),
        (scripts.lightning, "persistent", {"reload_dataloaders_every_n_epochs": 2}),
    ],
    ids=["accumulation", "ignore_data_skip", "dispatcher", "stateful", "limits", "reload"],
)
def test_I19_so_it_does_with_the_frameworks_data_options(driver, loading, options, directory):
    loading = LOADINGS[loading]
    assert after_failures(driver, directory, loading, (2, 4, 7, 11), **options) == driver(None, loading, **options)


@pytest.mark.parametrize("driver", [scripts.hugging_face, scripts.lightning])
def test_a_run_that_was_created_with_seeded_fetches_keeps_them(driver, directory, tmp_path, monkeypatch):
    create = FrameworkLoader.__init__

    def create_seeded(self, *args):
        create(self, *args)
        self._seed_fetches()

    with monkeypatch.context() as patch:
        patch.setattr(FrameworkLoader, "__init__", create_seeded)
        whole = driver(tmp_path / "whole", Loading())
        with pytest.raises(scripts.Failure):
            driver(directory, Loading(), 0)
    assert after_failures(driver, directory, Loading(), [7]) == whole != driver(None, Loading())


def test_a_failure_after_the_end_of_a_stream_repeats_its_last_step(directory):
    def script(directory, fails):
        scripts.seed()
        model, loader = scripts.Net(), Loading(stream=True).training()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        parts = {"model": model, "optimizer": optimizer, "loader": loader}
        run = unbroken.follow(directory, **parts, **scripts.EVERY_STEP) if directory else scripts.Plain(loader)
        for epoch in run.epochs(2):
            for batch in run.batches():
                loss = model(**batch)["loss"]
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                run.step(loss)
            last = loss.item()
            if fails and epoch == 0:
                raise scripts.Failure
        return scripts.outcome(model, last)

    with pytest.raises(scripts.Failure):
        script(directory, True)
    assert script(directory, False) == script(None, False)
