"""With `skip_bad_steps`, a job with bad samples ends in the bits of the plain loop on data without
those steps.
"""

import sys
from unittest import mock

import numpy as np
import pytest

import unbroken
from tests.rigs.attached import Job
from tests.scripts import bad_data
from tests.scripts.bad_data import FAULTS, Samples
from tests.scripts.plain_loops import bits
from unbroken.reporting.ledger import read_ledger
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

long = pytest.mark.long
FAILURES = (OSError, RuntimeError, unbroken.StepLost)


def restarted(loop, data, directory, most=12, **options):
    """Run the loop again after each failure that a launcher would restart."""
    for _ in range(most):
        try:
            return loop(data, directory, **{"lose_at_most": "3 steps"} | options)
        except unbroken.GaveUp:
            raise
        except FAILURES as error:
            last = error
    raise last


def skipped(directory):
    certificate = unbroken.open(directory).certify()
    assert certificate.certified, certificate.problems
    return {one.step: one.reason for one in certificate.skipped}


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("loop", "options"),
    [
        pytest.param(bad_data.followed, {}, marks=long),
        pytest.param(bad_data.followed, {"lose_at_most": "1 step"}, marks=long),
        pytest.param(bad_data.followed, {"num_workers": 2}, marks=long),
        pytest.param(bad_data.accelerated, {}, marks=long),
        pytest.param(bad_data.with_lightning, {}, marks=long),
        pytest.param(bad_data.with_run, {"units": 1}, marks=long),
    ],
)
def test_a_corrupt_sample_a_large_batch_and_nan_are_left_out(directory, loop, options):
    model = restarted(loop, Samples(FAULTS), directory, skip_bad_steps=4, **options)
    assert bits(model) == bits(loop(Samples(FAULTS, clean=True)))
    reasons = skipped(directory)
    assert list(reasons) == list(FAULTS)
    assert (
        "image 11 is truncated" in reasons[3]
        and "out of memory" in reasons[5]
        and "nan" in reasons[8]
    )


@pytest.mark.filterwarnings("ignore")
def test_the_batch_is_kept_and_the_decision_outlives_the_option(directory):
    data = Samples({2: "corrupt"}, steps=3)
    for _ in range(2):
        with pytest.raises(OSError, match="image 7 is truncated"):
            bad_data.followed(data, directory, skip_bad_steps=1)
    with pytest.raises(bad_data.torch.OutOfMemoryError):
        bad_data.followed(
            Samples({2: "corrupt", 3: "memory"}, steps=3), directory, skip_bad_steps=1
        )
    assert bits(bad_data.followed(data, directory)) == bits(
        bad_data.followed(Samples({2: "corrupt"}, clean=True, steps=3))
    )
    assert read_ledger(Repository.open(DiskTier(str(directory)))).notes == [
        "Skipped steps: 2. `unbroken certify` gives the reasons."
    ]
    (kept,) = directory.glob("runs/main/skipped/*.npz")
    with np.load(kept) as arrays:
        assert arrays["[1]['indices']"].tolist() == [6, 7] and arrays["[0]['x']"].shape == (2, 4)


@long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("limit", "count"), [(0, 0), (2, 2), (100, 3)])
def test_a_bug_in_every_step_is_not_skipped_for_long(directory, limit, count):
    with pytest.raises(RuntimeError, match="out of memory"):
        restarted(
            bad_data.followed,
            Samples(dict.fromkeys(range(2, 13), "memory")),
            directory,
            skip_bad_steps=limit,
        )
    assert len(list(directory.glob("runs/main/skipped/*-skip.json"))) == count


@long
@pytest.mark.filterwarnings("ignore")
def test_without_the_option_nan_ends_the_run_and_names_it(directory):
    with pytest.raises(unbroken.GaveUp, match="skip_bad_steps=N"):
        restarted(bad_data.followed, Samples({4: "nan"}), directory)


@long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("loop", [bad_data.followed, bad_data.with_lightning])
@pytest.mark.parametrize(
    ("action", "omitted"), [("skip", [8]), ("rollback", [6, 7, 8, 9]), ("warn", [])]
)
def test_the_rule_for_spikes_holds_in_own_loops(directory, loop, action, omitted):
    rules = unbroken.Anomalies(
        spike=unbroken.Spike(action=action, threshold=100, window=8, warmup=4, back=3, ahead=1)
    )
    model = restarted(loop, Samples({8: "spike"}), directory, anomalies=rules)
    assert bits(model) == bits(loop(Samples({8: "spike"}, clean=bool(omitted), omitted=omitted)))
    assert list(skipped(directory)) == omitted


@long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("logging_steps", [1, 3])
def test_a_skipped_step_leaves_no_dip_in_the_trainers_logged_loss(
    directory, tmp_path, logging_steps
):
    from unbroken.integrations.huggingface import UnbrokenCallback

    def train(data, directory, **options):
        return bad_data.with_trainer(
            data, str(tmp_path / "out"), [UnbrokenCallback(directory, **options)], logging_steps
        )

    first, second = bad_data.with_trainer(Samples({}, steps=2), str(tmp_path / "plain"))
    logged = restarted(train, Samples({3: "memory"}, steps=3), directory, skip_bad_steps=1)
    assert logged == pytest.approx(
        [first, second, second] if logging_steps == 1 else [(first + second) / 2]
    )


@long
@pytest.mark.timeout(900)
@pytest.mark.warm
def test_an_unchanged_trainer_job_on_three_ranks_finishes_by_itself(tmp_path):
    command = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--nproc-per-node",
        "3",
        bad_data.__file__,
        "out",
    ]
    plain = Job(tmp_path / "plain", [*command, "clean"]).finish()
    job = Job(
        tmp_path / "job",
        command,
        attach=[],
        env={"UNBROKEN_SKIP_BAD_STEPS": "4", "UNBROKEN_LOSE_AT_MOST": ""},
    ).finish()
    assert (job.folder / "out/model.safetensors").read_bytes() == (
        plain.folder / "out/model.safetensors"
    ).read_bytes()
    assert list(skipped(job.run)) == list(FAULTS)
    assert (job.folder / "out/checkpoint-12").is_dir(), "the Trainer has counted all steps"
    assert [path.name for path in sorted(job.run.glob("runs/main/skipped/*.npz"))][:3] == [
        f"{s:012d}-rank-2.npz" for s in (3, 5, 8)
    ]


@pytest.mark.filterwarnings("ignore")
def test_the_trainer_does_not_unscale_the_gradients_of_a_skipped_step(
    directory, tmp_path, monkeypatch
):
    """No update follows, so under float16 the GradScaler would refuse to unscale the next step."""
    from unbroken.integrations.huggingface import UnbrokenCallback

    def train(data, directory, **options):
        unscale.reset_mock()
        bad_data.with_trainer(data, str(tmp_path / "out"), [UnbrokenCallback(directory, **options)])

    monkeypatch.setattr("accelerate.Accelerator.unscale_gradients", unscale := mock.Mock())
    restarted(train, Samples({1: "memory"}, steps=2), directory, skip_bad_steps=1)
    assert unscale.call_count == 1


@pytest.mark.filterwarnings("ignore")
def test_lightnings_hooks_see_no_batch_of_a_skipped_step(directory, monkeypatch):
    batches = []

    def transfer(module, batch, *_):
        batches.append(batch)
        return batch

    monkeypatch.setattr("lightning.LightningModule.transfer_batch_to_device", transfer)
    restarted(bad_data.with_lightning, Samples({1: "memory"}, steps=2), directory, skip_bad_steps=1)
    assert list(skipped(directory)) == [1] and None not in batches
