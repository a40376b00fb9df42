"""Run the code and commands of the guide, and the examples of other pages, in an empty folder."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
from pathlib import Path

import pytest
import torch
import transformers
from typer.testing import CliRunner

import unbroken
from tests.rigs.attached import Job
from tests.rigs.forked_ranks import engine
from tests.rigs.waiting import Gate
from tests.rigs.warm import CHECKOUT, run_python
from unbroken.cli.app import app

pytestmark = pytest.mark.long


ROOT = Path(CHECKOUT)
PROGRAMS = {"python": [], "unbroken": ["-m", "unbroken"]}

GUIDE = "docs/getting-started.md"
PAGES_AFTER_GUIDE = ["docs/monitoring.md", "docs/restarts.md", "docs/storage.md"]
"""Their transcripts go on with the guide's runs, in this order."""

STEPS_BEFORE_CTRL_C = 5
KILL_STEP = 28

VARYING = re.compile(
    r"%\||\^C"  # what only a terminal shows
    r"|^(snapshot|stragglers) "  # the host's speed
    r"|SIGKILL; step|^ +(rescued:|a replica)"  # short steps have another reason
)
"""The lines of the guide's transcripts that another machine or a tiny model need not print."""


def blocks(page: str, language: str, heading: str = "") -> list[str]:
    """Return the code blocks of a page, or of its section with that heading."""
    text = (ROOT / page).read_text(encoding="utf-8")
    if heading:
        text = text.partition(f"# {heading}\n")[2].partition("\n##")[0]
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.S | re.M)


def commands(page: str, heading: str) -> list[list[str]]:
    """Return the shell commands of a section."""
    return [
        shlex.split(line, comments=True)
        for block in blocks(page, "sh", heading)
        for line in block.splitlines()
    ]


def execute(command: list[str], folder: Path) -> str:
    """Run a command and return its output. Under `unbroken run`, the worker is killed once."""
    fault = {"at": "step.backward", "step": 300, "rank": 0, "generation": 0}
    env = {"UNBROKEN_FAULTS": json.dumps([fault])} if command[:2] == ["unbroken", "run"] else {}
    done = run_python(*PROGRAMS[command[0]], *command[1:], env=env, cwd=folder)
    assert done.returncode == 0, f"{shlex.join(command)}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def missing_from(output: str, examples: list[str]) -> list[str]:
    """Return the lines of the examples that the output lacks, whatever their figures."""

    def masked(text: str) -> str:
        figure = r"\d([\d.,]*\d)?( (ms|s|min|h|[KM]iB|steps?|files?)\b)?"
        return re.sub(figure, "#", " ".join(text.split()))

    assert examples
    lines = [masked(line.removesuffix("...")) for line in "".join(examples).splitlines()]
    return [line for line in lines if line not in masked(output)]


def transcripts(page: str) -> list[tuple[str, str]]:
    """Return each command that a page types at a prompt, with the output that it shows."""
    parts = re.split(r"^\$ (.*)\n", "".join(blocks(page, "console")), flags=re.M)
    return list(zip(parts[1::2], parts[2::2], strict=True))


class Terminal:
    """Runs the guide's commands in a folder, where a tiny GPT-2 has the name of distilgpt2."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._num_jobs = 0
        self._last_step = 0
        self._status_before_kill = ""
        (folder / "examples").symlink_to(ROOT / "examples")

        model = folder / "distilbert/distilgpt2"
        config = transformers.GPT2Config(n_layer=1, n_embd=16, n_head=2, vocab_size=32)
        transformers.GPT2LMHeadModel(config).save_pretrained(model)
        tokens = [*"0123456789plusiĠ", "<|endoftext|>"]
        (model / "vocab.json").write_text(json.dumps({one: i for i, one in enumerate(tokens)}))
        (model / "merges.txt").write_text("#version: 0.2\n")

        # Accelerate would import DeepSpeed from the engines' folder at each start.
        self._packages = folder / "packages"
        self._packages.mkdir()
        for package in Path(engine("peft").split(os.pathsep)[0]).glob("peft*"):
            (self._packages / package.name).symlink_to(package)

    def start(self, command: list[str], hold_at: int | None = None) -> Job:
        self._num_jobs += 1
        return Job(
            self._folder,
            command,
            kills="" if hold_at is None else f"step:{hold_at}:0:hold",
            env={
                "HF_HUB_OFFLINE": "1",
                "UNBROKEN_LOSE_AT_MOST": "30min",
                "UNBROKEN_SNAPSHOT_EVERY": "10 steps",
            },
            path=[self._packages],
            name=f"command-{self._num_jobs}",
        )

    def enter(self, command: str, shown: str) -> str:
        """Run a command, kill or stop it if its transcript does, and return its output."""
        if command.startswith("unbroken status"):
            return self._status_before_kill
        if "SIGKILL; restarting" in shown:
            job = self._kill(command)
        elif "^C" in shown:
            job = self._interrupt(command)
        else:
            command = re.sub(r"checkpoint-\d+", f"checkpoint-{self._last_step}", command)
            job = self.start(["bash", "-c", command]).finish(
                4 if "unbroken: ERROR" in str(shown) else 0
            )
        return (job.output + job.errors).replace(str(self._folder), "/data")

    def _kill(self, command: str) -> Job:
        def has_steps_at_risk() -> bool:
            status = CliRunner().invoke(app, ["status", str(self._folder / "runs/first")])
            self._status_before_kill = status.stdout
            return bool(re.search(r"memory +[1-9].*\(.*\ndisk", status.stdout))

        job = self.start(shlex.split(command), hold_at=KILL_STEP)
        job.wait_until_held()
        job.wait_for(has_steps_at_risk, "status shows steps after a snapshot")
        os.kill(job.events()[-1][-1], signal.SIGKILL)
        job.release()
        job.finish()
        Gate(self._folder).close()
        return job

    def _interrupt(self, command: str) -> Job:
        job = self.start(shlex.split(command), hold_at=self._last_step + STEPS_BEFORE_CTRL_C)
        job.wait_until_held()
        job.process.send_signal(signal.SIGINT)
        job.wait_for(lambda: "SIGINT" in job.errors, "the signal is passed on")
        job.release()
        job.finish(130)
        Gate(self._folder).close()
        self._last_step = int(re.findall(r"Stopped at step (\d+)", job.errors)[-1])
        return job


@pytest.mark.timeout(1800)
def test_the_commands_of_the_guide_print_what_it_shows(tmp_path: Path) -> None:
    terminal = Terminal(tmp_path)
    missing = {}
    typed = [one for page in (GUIDE, *PAGES_AFTER_GUIDE) for one in transcripts(page)]
    for number, (command, shown) in enumerate(typed):
        output = terminal.enter(command, shown)
        steady = [line for line in shown.splitlines(keepends=True) if not VARYING.search(line)]
        if steady and (lines := missing_from(output, steady)):
            missing[number, command] = (lines, output)

    # An adapter that has not been loaded keeps its initial zeros.
    is_loaded = "assert all(p.any() for name, p in model.named_parameters() if 'lora_B' in name)"
    terminal.start(["python", "-c", "".join([*blocks(GUIDE, "python"), is_loaded])]).finish()
    assert not missing


def test_the_example_of_follow_survives_a_kill_with_the_losses_of_the_plain_script(
    tmp_path: Path,
) -> None:
    code = blocks("docs/python.md", "python")[0]
    plain = re.sub(r"run\.\w+\(\d*\): +# was: (.*)", r"\1:", re.sub(r".*# added\n", "", code))
    assert "unbroken" not in plain
    (tmp_path / "train.py").write_text(code)
    (tmp_path / "plain.py").write_text(plain)

    typed = commands("docs/python.md", "Keep your loop")
    printed = {command[1]: execute(command, tmp_path) for command in typed}

    assert not missing_from(
        printed["check"],
        [one for one in blocks("docs/attach.md", "text") if one.startswith("exact")],
    )
    assert set(printed["run"].splitlines()) == set(
        execute(["python", "plain.py"], tmp_path).splitlines()
    )
    certificate = unbroken.open(tmp_path / "runs/sine").certify()
    assert (certificate.grade, certificate.generations, certificate.final_step) == (
        "sequence",
        2,
        320,
    )


def test_the_comparison_of_two_runs_ends_with_an_exact_certificate(tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    printed = {}
    for command in commands("docs/storage.md", "Compare two runs"):
        fewer_epochs = ["2"] if "examples/train_follow.py" in command else []
        printed[command[1]] = execute(command + fewer_epochs, tmp_path)

    assert "certified, grade exact" in printed["certify"]
    assert unbroken.open(tmp_path / "runs/killed").certify().generations == 2

    execute(["unbroken", "export", "runs/killed", "--to", "x.pt", "--format", "torch"], tmp_path)
    assert torch.load(tmp_path / "x.pt")["model"]["0.weight"].shape == (256, 2)
