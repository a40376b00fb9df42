"""A restart gets the first start's code, settings and random draws (I26)."""

import importlib
import inspect
import os
import random
import secrets
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
import torch

from unbroken.core.errors import Refused
from unbroken.core.options.permissions import Permission
from unbroken.worker.forkserver.imports import fingerprint
from unbroken.worker.record import inputs
from unbroken.worker.record.credentials import has_credentials
from unbroken.worker.recording import recorded_command


def write(value):
    Path("recorded_recipe.py").write_text(f"def value():\n    return {value}\n")
    Path("settings.json").write_text(str(value))
    importlib.invalidate_caches()


def read():
    module = importlib.import_module("recorded_recipe")
    return {
        module.value(),
        int(inspect.getsource(module.value).split()[-1]),
        int(Path("settings.json").read_text()),
    }


@pytest.fixture
def edited(job):
    write(1)
    with job.start(slurm_job="7"):
        assert (read(), job.train()) == ({1}, [])
    write(22)
    return job


@pytest.mark.parametrize(
    "how",
    [{}, {"node": "spare", "rank": 5}, {"launch": "second", "slurm_job": "7", "is_requeued": True}],
)
def test_I26_a_restart_names_an_edit_and_does_not_use_it(edited, how, capfd):
    with edited.start(**how):
        assert (read(), edited.train()) == ({1}, [])
    assert capfd.readouterr().err.count("has changed since this launch began") == 2


@pytest.mark.parametrize("how", [{"launch": "second"}, {"allowed": {Permission.EDITS}}])
def test_a_launch_by_hand_takes_an_edit_and_lists_it_once(edited, how):
    for expected in (["recorded_recipe.py", "settings.json"], []):
        with edited.start(**how):
            assert read() == {22}
            assert edited.train() == [
                f"the file {os.path.abspath(name)} has changed" for name in expected
            ]


def test_a_restart_runs_no_recorded_code_that_another_user_could_have_changed(edited):
    (contents,) = edited.run.rglob("*.contents")
    contents.chmod(0o660)
    with edited.start(node="spare"), pytest.raises(Refused, match=r"recorded_recipe\.py"):
        read()


def test_files_that_were_removed_are_still_there(edited):
    os.remove("recorded_recipe.py")
    os.remove("settings.json")
    with edited.start():
        assert os.path.isfile("settings.json")
        assert read() == {1}


def test_the_running_loop_reads_what_a_person_has_changed(edited):
    with edited.start():
        read()
        edited.train()
        assert Path("settings.json").read_text() == "22"


def test_a_file_past_the_limit_and_a_package_are_named(job, monkeypatch):
    monkeypatch.setattr(inputs, "MAX_FILE_BYTES", 0)
    os.mkdir("recorded_recipe-1.0.dist-info")
    for value in (1, 22):
        write(value)
        os.rename("recorded_recipe-1.0.dist-info", f"recorded_recipe-{value}.0.dist-info")
        with job.start():
            assert read() == {value}
            changes = job.train()
    assert len(changes) == 3
    assert changes[-1] == "the package recorded_recipe: 1.0 -> 22.0"


def test_a_file_with_a_credential_is_held_only_on_its_node(job):
    first = '{"lr": 1, "password": "hunter2"}'
    Path("settings.json").write_text(first)
    with job.start("--token", "hunter2"):
        Path("settings.json").read_text()
        job.train()
    stored = [path for path in job.run.rglob("*") if path.is_file()]
    assert not any(path.suffix == ".contents" or b"hunter2" in path.read_bytes() for path in stored)
    Path("settings.json").write_text("{}")
    with job.start():
        assert Path("settings.json").read_text() == first
    with job.start(node="spare"), pytest.raises(Refused, match=r"settings\.json has changed"):
        Path("settings.json").read_text()


@pytest.mark.parametrize(
    "text",
    [
        "hub_token: abc",
        '{"lr": 1, "eos_token": "</s>", "api_key": "abc"}',
        'os.environ["WANDB_API_KEY"] = "abc"',
        "export AWS_SECRET_ACCESS_KEY=abc",
        'parser.add_argument("--password", type=str, default="abc")',
        "url = postgres://me:abc@host/db",
        'login("hf_' + "aB" * 17 + '")',
        "db_password:\n  abc",
        "train --token abc123",
    ],
)
def test_credentials_are_recognised(text):
    assert has_credentials(text.encode())
    assert has_credentials(text.encode("utf-16"))


@pytest.mark.parametrize(
    "text",
    [
        "tokenizer.pad_token = tokenizer.eos_token",
        "max_tokens: 4096\neos_token_id: 50256\ntext_key: content",
        "self.key = nn.Linear(8, 8)\nsorted(rows, key=len)",
        'token = os.environ["HF_TOKEN"]',
        "from transformers import AutoModelForSequenceClassification, "
        "Qwen2VLForConditionalGeneration",
        'for key in ("a", "b"):\n    pass',
    ],
)
def test_ordinary_training_code_is_not_taken_for_credentials(text):
    assert not has_credentials(text.encode())


def draws():
    of_global = [random.random(), np.random.rand(), torch.rand(()).item()]
    return [
        *of_global,
        random.Random().random(),
        np.random.default_rng().random(),
        np.random.RandomState().rand(),
        torch.seed(),
    ]


def test_a_script_that_asks_for_a_new_seed_gets_the_same_one_at_a_restart(job):
    drawn = set()
    for _ in range(2):
        with job.start():
            random.seed()
            drawn.add(random.random())
            job.train()
    assert len(drawn) == 1


@pytest.mark.long
def test_a_shell_script_that_continues_a_run_may_create_its_output_folder_again(job, monkeypatch):
    monkeypatch.setenv("PATH", os.environ["PATH"])
    Path("job.sh").write_text("set -e; mkdir out; touch out/result")
    for launch in ("first", "second"):
        with job.start(launch=launch):
            command = recorded_command(["sh", "job.sh"])
            job.train()
        subprocess.run(command, check=True)


@pytest.mark.parametrize("flags", [[], ["-x"], ["-euo", "pipefail"], ["--norc", "-O", "extglob"]])
def test_a_restart_runs_the_first_content_of_a_shell_script(job, monkeypatch, flags):
    monkeypatch.setenv("PATH", os.environ["PATH"])
    for text in ("echo first", "echo edited"):
        Path("job.sh").write_text(text)
        with job.start():
            command = recorded_command(["bash", *flags, "job.sh", "-c"])
            job.train()
    assert command == ["bash", *flags, "-c", "echo first", "job.sh", "-c"]


def test_unseeded_draws_repeat_on_each_rank_and_secrets_do_not(job):
    drawn, unique = [], []
    for how in (
        {"rank": 1, "round_": "0"},
        {"round_": "0"},
        {"node": "spare"},
        {"launch": "second"},
        {"launch": "second", "rank": 1},
    ):
        with job.start(**how):
            drawn.append(draws())
            unique += [uuid.uuid4(), secrets.token_hex(), next(tempfile._RandomNameSequence())]
            job.train()
            unique.append(np.random.default_rng().random())
    assert drawn[1] == drawn[2] == drawn[3]
    assert drawn[0] == drawn[4]
    assert not set(drawn[0]) & set(drawn[1])
    assert len(set(unique)) == len(unique)


def seed_all():
    return os.urandom(2)


def test_entropy_that_the_set_up_draws_as_a_seed_is_repeated(job):
    drawn, keys = [], set()
    for how in ({"round_": "0"}, {"launch": "second"}, {"launch": "second", "rank": 1}):
        with job.start(**how):
            seed = secrets.randbits(32), uuid.uuid4().int, random.SystemRandom().randint(0, 1 << 40)
            drawn.append((*seed, seed_all()))
            keys.add(seed := secrets.token_bytes(32))
            job.train()
    assert drawn[0] == drawn[1] and not set(drawn[1]) & set(drawn[2]) and len(keys) == 3


def test_a_job_without_a_run_draws_anew_and_a_seeded_one_as_it_would_alone(job):
    drawn = []
    for _ in range(2):
        with job.start():
            drawn.append(draws())
            random.seed(3)
            seeded = random.random()
    assert not set(drawn[0]) & set(drawn[1])
    assert seeded == random.Random(3).random()


def test_a_library_that_draws_at_its_import_may_be_preloaded_at_a_restart(job, monkeypatch):
    os.mkdir("site-packages")
    Path("site-packages/recorded_library.py").write_text(
        "import random, numpy; random.random(); numpy.random.rand()"
    )
    monkeypatch.syspath_prepend(os.path.abspath("site-packages"))
    with job.start():
        importlib.import_module("recorded_library")
        first = draws()
        job.train()
    with job.start():
        assert draws() == first


def test_a_standby_draws_as_the_rank_that_it_becomes(job):
    with job.start():
        job.train()
    with job.start(rank=2):
        expected = draws()
    with job.start(node="spare", is_standby=True):
        job.record.call(job.record.promoted, "next", 2)
        assert draws() == expected


def test_a_library_that_imports_a_hooked_function_can_still_be_preloaded(job, monkeypatch):
    def imported():
        monkeypatch.setitem(sys.modules, "library", ModuleType("library"))
        exec("from uuid import uuid4; from shutil import rmtree", vars(sys.modules["library"]))
        return fingerprint("library")

    in_fork_server = imported()
    with job.start():
        assert imported() == in_fork_server
