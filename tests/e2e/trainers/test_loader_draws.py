"""Random augmentation and loader workers give the plain script's bits under every loop driver, with
and without failures (I13, I19).
"""

import pytest
import torch

import unbroken
from tests.rigs import noisy_loaders as scripts
from tests.rigs.attached import Job
from tests.rigs.noisy_loaders import Loading, after_failures
from tests.scripts.noisy_ranks import CASES, RANKS
from unbroken.training.own_loops.own_loop import OwnLoop

LOADINGS = {
    "main": Loading(),
    "workers": Loading(workers=2),
    "persistent": Loading(workers=2, persistent=True),
    "stream": Loading(stream=True),
    "persistent_stream": Loading(workers=1, persistent=True, stream=True),
}
LONG = pytest.mark.long
FAILURES = (0, 1, 4, 5, 8, 12)
"""An epoch has 5 steps: before any step, inside a round of the workers, before the last batch,
between epochs and in later epochs.
"""

pytestmark = pytest.mark.filterwarnings(
    scripts.SLOW_DISK, "ignore:This DataLoader will create", "ignore:.set_vital. is deprecated"
)


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("driver", [scripts.hugging_face, scripts.lightning, scripts.accelerate])
def test_I19_augmentation_draws_as_in_the_plain_script(driver, directory):
    assert after_failures(driver, directory, Loading(), [7]) == driver(None, Loading())


@LONG
@pytest.mark.parametrize("loading", LOADINGS.values(), ids=LOADINGS)
@pytest.mark.parametrize(
    "driver", [scripts.hugging_face, scripts.lightning, scripts.accelerate, scripts.follow]
)
def test_I19_a_script_that_fails_often_ends_as_the_plain_script(driver, loading, directory):
    assert after_failures(driver, directory, loading, FAILURES) == driver(None, loading)


@LONG
@pytest.mark.parametrize(
    ("driver", "loading", "options"),
    [
        (
            scripts.hugging_face,
            "persistent",
            {"gradient_accumulation_steps": 2, "eval_on_start": True, "num_train_epochs": 4},
        ),
        (scripts.hugging_face, "main", {"ignore_data_skip": True}),
        (scripts.hugging_face, "main", {"accelerator_config": {"dispatch_batches": True}}),
        (scripts.accelerate, "main", {"use_stateful_dataloader": True}),
        (
            scripts.lightning,
            "persistent",
            {"num_sanity_val_steps": 0, "limit_train_batches": 4, "limit_val_batches": 1},
        ),
        (scripts.lightning, "persistent", {"reload_dataloaders_every_n_epochs": 2}),
    ],
    ids=["accumulation", "ignore_data_skip", "dispatcher", "stateful", "limits", "reload"],
)
def test_I19_so_it_does_with_the_frameworks_data_options(driver, loading, options, directory):
    loading = LOADINGS[loading]
    assert after_failures(driver, directory, loading, (2, 4, 7, 11), **options) == driver(
        None, loading, **options
    )


@pytest.mark.long
def test_a_failure_after_the_end_of_a_stream_repeats_its_last_step(directory):
    def script(directory, fails):
        scripts.seed()
        model, loader = scripts.Net(), Loading(stream=True).training()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        parts = {"model": model, "optimizer": optimizer, "loader": loader}
        run = (
            unbroken.follow(directory, **parts, **scripts.EVERY_STEP)
            if directory
            else scripts.Plain(loader)
        )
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


@LONG
@pytest.mark.parametrize("driver", [scripts.hugging_face, scripts.lightning])
def test_a_stream_that_shuffles_with_the_models_generator_resumes_exactly(
    driver, directory, monkeypatch, capfd
):
    def shuffle(self):
        waiting = list(range(self.num))
        while waiting:
            yield scripts.sample(waiting.pop(torch.randint(len(waiting), ()).item()))

    monkeypatch.setattr(scripts.Stream, "__iter__", shuffle)
    with pytest.raises(scripts.Failure):
        driver(directory, Loading(stream=True, samples=40), 9)
    limits = {"max_epochs": 1} if driver is scripts.lightning else {}
    loading = Loading(stream=True, samples=40)
    assert driver(directory, loading, **limits) == driver(None, loading, **limits)
    assert "WARNING" not in capfd.readouterr().err


@LONG
@pytest.mark.warm
def test_I19_three_ranks_end_as_the_plain_script(tmp_path):
    command = ["torchrun", f"--nproc-per-node={RANKS}", "-m", "tests.scripts.noisy_ranks", tmp_path]
    job = Job(tmp_path, command, env={"UNBROKEN_LOSE_AT_MOST": None}).finish(timeout_s=600)
    verdicts = [line for line in job.output.splitlines() if "the plain script's weights" in line]
    assert verdicts == [f"{name}: the plain script's weights on {RANKS} ranks" for name in CASES], (
        job.errors[-4000:]
    )


@LONG
def test_a_loader_inside_the_training_loader_is_not_taken_for_a_validation_loader(
    directory, monkeypatch
):
    class Wrapper:
        def __init__(self, loader):
            self.loader = loader

        def __iter__(self):
            yield from self.loader

    training = Loading.training
    monkeypatch.setattr(Loading, "training", lambda self: Wrapper(training(self)))
    loading = Loading(workers=1, persistent=True)
    assert after_failures(scripts.follow, directory, loading, [2]) == scripts.follow(None, loading)


def test_a_stream_is_read_again_before_the_first_step_begins(directory, monkeypatch):
    """That step would otherwise be charged with the time, and with an error in those batches."""
    stream, events = Loading(stream=True), []
    with pytest.raises(scripts.Failure):
        scripts.lightning(directory, stream, 3)
    sample, begin = scripts.sample, OwnLoop.begin
    monkeypatch.setattr(scripts, "sample", lambda index: events.append(index) or sample(index))
    monkeypatch.setattr(OwnLoop, "begin", lambda loop: events.append("step") or begin(loop))
    scripts.lightning(directory, stream)
    assert events[events.index("step") + 1] >= 3 * stream.training().batch_size


@LONG
def test_I19_the_workers_of_a_stateful_loader_repeat_their_draws(directory):
    loading, options = LOADINGS["workers"], {"use_stateful_dataloader": True}
    resumed = after_failures(scripts.accelerate, directory, loading, (2, 7), **options)
    assert resumed == scripts.accelerate(None, loading, **options)
