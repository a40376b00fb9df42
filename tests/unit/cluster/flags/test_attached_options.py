"""With `--attach`, each option works, or the launcher names the alternative before the command."""

import json
import os
import sys
from typing import NamedTuple

import pytest
import torch

import unbroken
from tests.rigs.commands import run_command
from tests.rigs.scripts_in_process import Script
from tests.scripts import held_state
from tests.scripts.unmodified.loops.common import small_model
from unbroken.cluster.flags.command import parse, parser
from unbroken.compat.torchrun import distributed
from unbroken.core.launch.attachment import ATTACHMENT
from unbroken.launch_options import LAUNCH
from unbroken.training.config import RUN
from unbroken.worker.attach import trainings

pytestmark = pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")

STARTED = 99
"""Stands for the start of the user's command."""


class Row(NamedTuple):
    """A value of one option.

    Attributes:
        alternative: A part of the launcher's message, unless the option works.
        needs: Other options that must be set too.
    """

    value: str
    alternative: str = ""
    is_refused: bool = False
    needs: str = ""


OTHER_NODES = "--nnodes MIN:MAX --standby hot"
SETTINGS = {
    "lose_at_most": Row("auto"),
    "resume": Row("auto"),
    "reduce": Row("ordered", "own gradients"),
    "total_steps": Row("2", "number of steps"),
    "units": Row("3", "accumulation"),
    "seed": Row("5", "seed"),
    "threads": Row("1"),
    "keep": Row("1"),
    "keep_every": Row("2"),
    "keep_hours": Row("1"),
    "keep_best": Row("loss"),
    "snapshot_every": Row("1 step"),
    "rescue": Row("off"),
    "milestone_every": Row("2"),
    "full_every": Row("4 steps"),
    "peer_mb_per_s": Row("0"),
    "scrub_every": Row("1h"),
    "copy_to": Row("file://{here}/copy"),
    "copy_every": Row("2 steps"),
    "copy_keep": Row("1"),
    "archive": Row("exact", needs="copy_to"),
    "collective_timeout": Row("1h"),
    "hang_timeout": Row("off"),
    "log_to": Row("jsonl:{here}/rows.jsonl"),
    "if_unprotected": Row("stop"),
    "if_changed": Row("continue"),
    "variables": Row("-monitor"),
    "anomalies": Row("divergence=rollback"),
    "skip_bad_steps": Row("2"),
    "lineage": Row("main"),
    "start_from": Row("{here}/initial.pt"),
    "batch_scaling": Row("linear"),
    "grad_norm": Row("sharded", "clip"),
    "verify": Row("100%"),
    "steer": Row("on"),
    "allow_lossy": Row("on"),
    "preload": Row("torch"),
    "max_restarts": Row("2"),
    "outage_timeout_s": Row("5"),
    "survivors": Row("stay", "--standby hot"),
    "standby": Row("2"),
    "node_timeout_s": Row("60"),
    "grace_s": Row("60"),
    "on_signal": Row("leave"),
    "launch_record": Row("off"),
    "dashboard": Row("8470"),
    "price": Row("2.50"),
    "budget": Row("250k", needs="price"),
    "on_budget": Row("stop", needs="price budget"),
    "policy": Row("async", OTHER_NODES, is_refused=True),
    "compensate": Row("reweight", OTHER_NODES, is_refused=True),
    "shadows": Row("1", OTHER_NODES, is_refused=True),
    "health": Row("off"),
    "health_interval_s": Row("5"),
    "health_dir": Row("{here}"),
    "health_record_mib": Row("1"),
    "health_node": Row("node-1"),
    "health_check": Row("python -V"),
    "health_dcgm": Row("http://node.invalid/metrics"),
    "health_model": Row("{here}/train.py"),
    "health_notify": Row("python -V"),
    "health_notify_secret": Row("word"),
    "health_notify_events": Row("all"),
    "health_migrate": Row("on"),
    "health_cordon": Row("slurm"),
    "health_preemption_url": Row("http://node.invalid/notice"),
    "health_prepare_s": Row("0"),
}
FLAGS = {
    "attach": "",
    "json": "--json",
    "loops": "--loops",
    "loops_in": "--loops --loops-in package",
    "requeue": "--requeue",
}
"""Those that are neither settings nor torchrun's. All of them work."""

COMMANDS = ("-- python train.py", "--nproc-per-node 2 train.py", "-- sh train.py")


@pytest.fixture
def launch(tmp_path, monkeypatch, runtime, capfd):
    """Return the exit code and the lines that the launcher prints before it starts the command."""

    def start(*_):
        raise SystemExit(STARTED)

    def launch(line, **variables):
        path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
        with monkeypatch.context() as patch:
            patch.setattr(os, "environ", dict(os.environ, PATH=path, **variables))
            done = run_command("run", *line.split(), cwd=tmp_path)
        return done.returncode, (done.stderr + capfd.readouterr().err).splitlines()

    (tmp_path / "train.py").touch()
    monkeypatch.setattr("unbroken.cluster.launch.LocalTasks", start)
    return launch


def set_variables(monkeypatch, here, *names):
    for name in names:
        monkeypatch.setenv(f"UNBROKEN_{name.upper()}", SETTINGS[name].value.format(here=here))


def own_flags():
    theirs = {action.dest for action in distributed().run.get_args_parser()._actions}
    return {action.dest for action in parser()._actions} - theirs


def test_each_option_has_a_row():
    assert SETTINGS.keys() == {*RUN.names, *LAUNCH.names}
    assert FLAGS.keys() == own_flags() - SETTINGS.keys()


@pytest.mark.parametrize("name", SETTINGS)
def test_a_setting_works_or_the_launcher_names_the_alternative_once(
    launch, tmp_path, monkeypatch, name
):
    row = SETTINGS[name]
    set_variables(monkeypatch, tmp_path, *row.needs.split())
    value = row.value.format(here=tmp_path)
    section = "run" if name in RUN.names else "launch"
    (tmp_path / "other.toml").write_text(f"[{section}]\n{name} = {json.dumps(value)}")
    ways = [("", {f"UNBROKEN_{name.upper()}": value}), ("", {"UNBROKEN_CONFIG": "other.toml"})]
    if name in own_flags():
        ways.append(("--steer" if name == "steer" else f"--{name.replace('_', '-')} {value}", {}))

    for command in COMMANDS:
        for flag, variables in ways:
            code, lines = launch(f"--attach run {flag} {command}", **variables)
            assert code == (2 if row.is_refused else STARTED), lines
            assert len(lines) == bool(row.alternative), lines
            assert all(name in line.lower() and row.alternative in line for line in lines)


@pytest.mark.parametrize("flags", [*FLAGS.values(), "--policy barrier --survivors restart"])
def test_a_flag_is_accepted(launch, flags):
    for command in COMMANDS:
        assert launch(f"--attach run {flags} {command}") == (STARTED, [])


def test_the_alternative_to_a_policy_is_accepted(launch):
    _, (refusal,) = launch("--attach run --policy async -- sh train.py")
    flags = refusal[refusal.index("--nnodes") :].partition(";")[0].replace("MIN:MAX", "1:2")
    assert launch(f"--attach run {flags} -- sh train.py") == (STARTED, [])


def test_a_script_that_uses_run_gets_no_warning(launch, tmp_path):
    assert launch("train.py", UNBROKEN_UNITS="2") == (STARTED, [])
    (tmp_path / "train.py").write_text("from unbroken import Run")
    assert launch("--attach run --nproc-per-node 2 train.py", UNBROKEN_UNITS="2") == (STARTED, [])


@pytest.mark.parametrize("name", ["keep", "lose_at_most", "log_to", "copy_to", "anomalies"])
def test_a_wrong_value_is_refused_before_the_command(launch, name):
    code, (line,) = launch("--attach run -- sh train.py", **{f"UNBROKEN_{name.upper()}": "a://b"})
    assert code == 2 and f"UNBROKEN_{name.upper()} is" in line


def test_an_option_that_lacks_another_is_refused_before_the_command(launch):
    code, (line,) = launch("--attach run -- sh train.py", UNBROKEN_ARCHIVE="exact")
    assert code == 2 and "set copy_to" in line


@pytest.mark.parametrize(
    ("line", "is_used"),
    [
        ("--standby hot -- python train.py", True),
        ("--standby 2 --nproc-per-node 1 train.py", True),
        ("--standby 2 -- python train.py", False),
        ("--standby hot -- sh train.py", False),
    ],
)
def test_standbys_that_need_a_launcher_are_named_if_the_command_has_none(
    tmp_path, monkeypatch, capfd, line, is_used
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
    monkeypatch.setattr(trainings, "_last_number", None)
    (tmp_path / "train.py").touch()
    attachment = parse(f"--attach run {line}".split(), str(tmp_path)).attachment
    monkeypatch.setenv(ATTACHMENT, attachment.encoded())
    for _ in range(2):
        with trainings.training("a trainer", 0):
            pass
    assert capfd.readouterr().err.count("--nproc-per-node 1") == (not is_used)


def resume_loop(run):
    script = Script(run.parent, "for row in torch.randn(8, 4, 8):\n    update(row)")
    torch.manual_seed(0)
    torch.save({"model": small_model().state_dict()}, run.parent / "initial.pt")
    assert script.attached(fail_after=5) is None
    assert script.attached() == script.plain()


def resume_trainer(run):
    model, _, _ = held_state.build(held_state.Keeper, held_state.Net)
    torch.save({"model": model.state_dict()}, run.parent / "initial.pt")
    train = held_state.hugging_face
    held_state.fail(train, run, held_state.Keeper, 5)
    assert train(run, held_state.Keeper) == train(None, held_state.Keeper)


@pytest.mark.matrix(quick=6)
@pytest.mark.parametrize("name", RUN.names)
@pytest.mark.parametrize("resume", [resume_loop, resume_trainer])
def test_a_job_with_a_run_option_stays_protected(directory, monkeypatch, capfd, resume, name):
    set_variables(monkeypatch, directory.parent, name, *SETTINGS[name].needs.split())
    resume(directory)
    said = capfd.readouterr().err
    assert "Resumed from step" in said and "WARNING" not in said
    run = unbroken.open(directory)
    assert run.steps()[-1].step == 8 and run.certify().grade in ("exact", "sequence")
