"""The ways out of a run: `unbroken leave`, and an export that the model's own library loads."""

import json
import os
import subprocess
import sys

import pytest
import torch
import transformers
from safetensors.torch import load_file

import unbroken
from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.forked_ranks import engine
from tests.rigs.paths import SCRIPTS
from tests.rigs.waiting import Gate
from unbroken.core.ports import SystemClock
from unbroken.web.watcher import Options, Watcher

pytestmark = [pytest.mark.long, pytest.mark.warm]

FINE_TUNING = UNMODIFIED / "fine_tuning.py"
LIGHTNING = ["python", UNMODIFIED / "resumable_lightning.py"]
DEFAULTS = {"UNBROKEN_LOSE_AT_MOST": None}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """TEST_MODEL names a pretrained model instead, such as distilbert/distilgpt2."""
    if name := os.environ.get("TEST_MODEL"):
        return name
    folder = tmp_path_factory.mktemp("base")
    torch.manual_seed(0)
    config = transformers.GPT2Config(n_layer=1, n_embd=16, n_head=2, n_positions=8, vocab_size=32)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
    return folder


def stop_at(step, folder, command, path=()):
    Gate(folder).open_on_sigterm()
    job = Job(folder, command, attach=[], kills=f"step:{step}:0:hold", env=DEFAULTS, path=path)
    job.wait_until_held()
    job.process.terminate()
    job.wait_for(lambda: "SIGTERM" in job.errors, "the signal is passed on")
    assert "Finished" not in job.finish(143).errors
    return unbroken.open(job.run).steps()[-1].step


def leave(folder, command, path=(), code=0):
    ours = ["python", "-m", "unbroken", "leave", "--json", "--attach", folder / "run", "--"]
    return Job(folder, [*ours, *command], name="leave", env=DEFAULTS, path=path).finish(code)


def weights(folder):
    (path,) = folder.glob("*model.safetensors")
    return path.read_bytes()


@pytest.mark.parametrize(
    ("step", "ranks", "flags"),
    [(2, 1, ["--lora"]), (5, 3, ["--zero3"]), (2, 3, ["--zero3", "--lora"])],
    ids=["lora", "zero3-full", "zero3-peft"],
)
@pytest.mark.timeout(1200)
def test_the_plain_trainer_continues_from_the_last_step_to_the_same_bits(
    tmp_path, base, step, ranks, flags
):
    path = [engine("peft")] if flags else []
    launcher = ["torchrun", "--standalone", "--nproc-per-node", ranks] if ranks > 1 else ["python"]

    def command(out, *more):
        return [*launcher, FINE_TUNING, base, out, *flags, *more]

    Job(tmp_path, command("whole"), name="whole", path=path).finish()
    last = stop_at(step, tmp_path, command("out"), path)
    assert last in (step, step + 1)

    answer = leave(tmp_path, command("out"), path).outcome
    assert answer["path"] == str(tmp_path / f"out/checkpoint-{last}") and not answer["notes"]
    assert os.listdir(tmp_path / "out") == [f"checkpoint-{last}"]  # no final model
    Job(tmp_path, command("rest", "--resume", answer["path"]), name="rest", path=path).finish()
    assert weights(tmp_path / "rest") == weights(tmp_path / "whole")

    # The run is still usable, and its export has the trained model's logits.
    job = Job(tmp_path, command("out"), attach=[], name="again", env=DEFAULTS, path=path).finish()
    assert weights(tmp_path / "out") == weights(tmp_path / "whole")
    assert unbroken.open(job.run).certify().finished
    assert job.errors.count(f"Finished. The run folder {job.run} holds") == 1
    shown = Watcher(str(job.run), Options(), SystemClock()).update().history.commands.newest
    assert shown.startswith("unbroken run ") and f"fine_tuning.py {base} out" in shown
    unbroken.open(job.run).export(str(tmp_path / "export"))
    check = [sys.executable, SCRIPTS / "exported_logits.py", "export", "whole/logits.safetensors"]
    Job(tmp_path, check, name="logits", path=path).finish()


def test_a_finished_run_is_left_without_running_the_rest_of_its_shell_script(tmp_path, base):
    Job(tmp_path, ["python", FINE_TUNING, base, "whole"], name="whole").finish()
    # The Trainer evaluates after its last step, which draws a seed. The whole run does at step 3.
    command = ["bash", "-c", f"python {FINE_TUNING} {base} out --steps 3; echo x >> uploads"]
    job = Job(tmp_path, command, attach=[], env=DEFAULTS).finish()

    answer = leave(tmp_path, command).outcome
    assert answer["step"] == 3 and (tmp_path / "uploads").read_text() == "x\n"
    assert unbroken.open(job.run).certify().finished
    rest = ["python", FINE_TUNING, base, "rest", "--resume", answer["path"]]
    Job(tmp_path, rest, name="rest").finish()
    assert weights(tmp_path / "rest") == weights(tmp_path / "whole")


def test_plain_lightning_continues_on_three_ranks_from_the_end_of_an_epoch(tmp_path):
    Job(tmp_path, [*LIGHTNING, "whole"], name="whole").finish()
    assert stop_at(4, tmp_path, [*LIGHTNING, "out"]) == 4

    answer = leave(tmp_path, [*LIGHTNING, "out"]).outcome
    assert answer["path"] == str(tmp_path / "out/last-4.ckpt")
    assert not (tmp_path / "out/model.safetensors").exists()
    Job(tmp_path, [*LIGHTNING, "out", "--resume", "last"], name="rest").finish()
    assert weights(tmp_path / "out") == weights(tmp_path / "whole")


LOOP = """
import argparse, ctypes, os, time
import torch, torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--resume", action="store_true")
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 1))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
first = 0
if parser.parse_args().resume:
    saved = torch.load("last.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first = saved["epoch"] + 1
for epoch in range(first, 4):
    for batch in range(10):
        torch.manual_seed(1000 * dist.get_rank() + 10 * epoch + batch)
        optimizer.zero_grad()
        model(torch.randn(8, 64)).square().sum().backward()
        optimizer.step()
        while (epoch, batch) == (1, 2) and not ctypes.CDLL(None).access(b"../hold", 0):
            ctypes.CDLL(None).mkdir(b"../held", 0o700)
            time.sleep(0.05)
    if dist.get_rank() == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}
        torch.save(state, "last.tmp")
        os.replace("last.tmp", "last.pt")
if dist.get_rank() == 0:
    open("weights", "w").write(str(model.module.weight.tolist()))
dist.destroy_process_group()
"""


def test_a_loop_is_left_at_its_own_next_checkpoint_without_losing_a_step(tmp_path):
    torchrun = "torchrun --standalone --nproc-per-node 2 train.py"
    command, work, whole = (
        ["bash", "-c", f"{torchrun} && touch uploaded"],
        tmp_path / "work",
        tmp_path / "whole",
    )
    for folder in (work, whole):
        folder.mkdir()
        (folder / "train.py").write_text(LOOP)
    Job(tmp_path, torchrun.split(), name="whole", cwd=whole).finish()
    (tmp_path / "hold").touch()
    job = Job(tmp_path, command, attach=["--loops"], env=DEFAULTS, cwd=work)
    job.wait_for((tmp_path / "held").exists, "step 13")
    job.process.terminate()
    job.wait_for(lambda: "SIGTERM" in job.errors, "the signal is passed on")
    (tmp_path / "hold").unlink()
    job.finish(143)
    assert 10 < unbroken.open(job.run).steps()[-1].step < 20

    ours = ["python", "-m", "unbroken", "leave", "--json", "--attach", job.run, "--loops", "--"]
    answer = Job(tmp_path, [*ours, *command], name="leave", env=DEFAULTS, cwd=work).finish().outcome
    assert (answer["path"], answer["step"]) == (str(work / "last.pt"), 20)
    assert answer["argument"] == "--resume"
    assert sorted(os.listdir(work)) == ["last.pt", "train.py"]
    assert torch.load(work / "last.pt")["epoch"] == 1
    Job(tmp_path, [*torchrun.split(), "--resume"], name="rest", cwd=work).finish()
    assert (work / "weights").read_text() == (whole / "weights").read_text()


def test_each_kind_of_peft_model_is_exported_as_an_adapter_with_its_logits(tmp_path):
    environment = os.environ | {"PYTHONPATH": engine("peft")}
    command = [sys.executable, SCRIPTS / "peft_exports.py", tmp_path]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-4000:]
    kinds = json.loads(done.stdout.splitlines()[-1])

    assert not any("model.safetensors" in found["files"] for found in kinds.values())
    whole = {
        kind for kind, found in kinds.items() if "peft_state_dict.safetensors" in found["files"]
    }
    assert whole == {"wrapped", "unnamed base", "p-tuning"}
    assert "unbroken leave" in kinds.pop("p-tuning")["notes"][-1]
    assert "reference/adapter_config.json" in kinds["two"]["files"]
    for kind, found in kinds.items():
        assert found["is_trained"] and found["is_equal"] and not found["missing"], (kind, found)
        assert not found["lacks"] and not found["differs"], (kind, found)
    added = {kind: len(found["adds"]) for kind, found in kinds.items() if found["adds"]}
    # A trained norm, embeddings of an unknown size, and the tied name of the trained tokens.
    assert added == {"unfrozen": 1, "unnamed base": 2, "tied tokens": 1}
    names = load_file(tmp_path / "export lora/adapter_model.safetensors")
    assert all(".lora_" in name for name in names)
