"""What `unbroken run --attach` starts, and the flags that a launcher inside the command gets."""

import os
import sys

import pytest
from torch.distributed.launcher.api import LaunchConfig
from torch.distributed.run import get_args_parser

from unbroken.cluster.flags.attach import combined, flags_of
from unbroken.cluster.flags.command import UsageError, parse
from unbroken.cluster.without_torchrun import DEFAULTS, CommandConfig


@pytest.fixture
def parsed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        os, "environ", dict(os.environ, PATH=f"{tmp_path}:{os.path.dirname(sys.executable)}")
    )
    (tmp_path / "train.py").touch()
    for name, interpreter in (("stack-cli", sys.executable), ("job.sh", "/bin/sh")):
        (tmp_path / name).write_text(f"#!{interpreter}\n")
        (tmp_path / name).chmod(0o755)
    return lambda line: parse(line.split(), str(tmp_path))


@pytest.mark.parametrize(
    ("line", "is_rank", "program"),
    [
        ("--nproc-per-node 2 train.py -x", True, "train.py -x"),
        ("--nproc-per-node 2 -- python -u train.py -x", True, "train.py -x"),
        ("--nproc-per-node 2 -m package.train", True, "-m package.train"),
        ("train.py", False, "train.py"),
        ("-- python -m package.train --lr 1", False, "-m package.train --lr 1"),
        (
            "--nproc-per-node 2 -- python -m torch.distributed.run train.py",
            False,
            "-m torch.distributed.run train.py",
        ),
        (
            "--nproc-per-node 2 -- stack-cli train --nnodes 4",
            False,
            "{here}/stack-cli train --nnodes 4",
        ),
        ("-- job.sh", False, "--exec job.sh"),
    ],
)
def test_a_script_with_a_process_count_is_the_ranks_and_anything_else_one_command(
    parsed, tmp_path, line, is_rank, program
):
    command = parsed(f"--attach run {line}")
    assert (command.attachment.is_rank, command.attachment.directory) == (
        is_rank,
        str(tmp_path / "run"),
    )
    assert " ".join(command.program) == program.format(here=tmp_path)
    assert command.config.nproc_per_node == (2 if is_rank else 1)


def test_the_flags_of_a_command_are_kept_for_its_launcher(parsed):
    command = parsed(
        "--json --attach run --nnodes 2:3 --rdzv-endpoint head:1 --standby 1 --max-restarts 0 "
        "--steer -- job.sh"
    )
    assert (command.config.max_nodes, command.standby) == (1, "plain")
    assert sorted(command.attachment.flags.values()) == [
        "--max-restarts=0",
        "--nnodes=2:3",
        "--rdzv-endpoint=head:1",
        "--standby=1",
        "--steer",
    ]


def inner(line):
    return flags_of(get_args_parser(), get_args_parser().parse_args(line.split()))


def test_our_flags_override_the_inner_launchers_and_place_the_nodes_alone():
    theirs = inner(
        "--nnodes 1 --nproc_per_node 8 --master_addr 10.0.0.1 --master_port 4711 --max-restarts 0 "
        "-m train"
    )
    assert not any("restarts" in flag for flag in theirs.values()), (
        "the default of torchrun would turn our restarts off"
    )
    assert set(combined(theirs, {"nnodes": "--nnodes=2:2"})) == {
        *theirs.values(),
        "--nnodes=2:2",
    } - {"--nnodes=1"}
    placed = combined(theirs, {"nnodes": "--nnodes=2:2", "rdzv_endpoint": "--rdzv-endpoint=head"})
    assert set(placed) == {"--nproc-per-node=8", "--module", "--nnodes=2:2", "--rdzv-endpoint=head"}


def test_errors_name_the_remedy(parsed):
    with pytest.raises(UsageError, match="no such command: absent"):
        parsed("--attach run -- absent")
    with pytest.raises(UsageError, match="--attach DIR -- python3"):
        parsed("python3 train.py")


@pytest.mark.parametrize(
    ("variables", "line", "size"),
    [
        ("RANK=1 WORLD_SIZE=2", "-- python train.py", (1, 1)),
        ("RANK=1 WORLD_SIZE=2", "--nproc-per-node 2 -- python train.py", (2, 2)),
        ("RANK=1 WORLD_SIZE=2", "train.py", (2, 4)),
        ("RANK=1 WORLD_SIZE=8", "-- python train.py", (2, 4)),
        ("", "-- python train.py", (2, 4)),
        ("", "-- job.sh", (1, 1)),
    ],
)
def test_an_operators_variables_multiply_no_rank_and_override_no_flag(
    parsed, variables, line, size
):
    os.environ.update(word.split("=") for word in variables.split())
    os.environ.update(PET_NNODES="2", PET_NPROC_PER_NODE="4", PET_NODE_RANK="1")
    command = parsed(f"--attach run {line}")
    assert (command.config.max_nodes, command.config.nproc_per_node) == size
    assert command.attachment.flags == {}


@pytest.mark.parametrize("line", ["-- job.sh -m", "--loops --max-restarts 2 -- python train.py"])
def test_a_command_is_parsed_without_torchrun_as_torchrun_would(parsed, monkeypatch, line):
    ours = parsed(f"--attach run {line}")
    monkeypatch.setattr("unbroken.cluster.flags.command._needs_torchrun", lambda _: True)
    theirs = parsed(f"--attach run {line}")
    assert (type(ours.config), type(theirs.config)) == (CommandConfig, LaunchConfig)
    for name in vars(ours.config).keys() - {"run_id", "logs_specs", "rdzv_configs"}:
        assert getattr(ours.config, name) == getattr(theirs.config, name), name
    for name in set(ours.__struct_fields__) - {"config", "endpoint"}:
        assert getattr(ours, name) == getattr(theirs, name), name
    assert DEFAULTS.items() <= vars(get_args_parser().parse_args(["train.py"])).items()


@pytest.mark.parametrize("flags", ["--tee 3", "--log-dir logs", "--max-rest 2"])
def test_a_flag_of_torchrun_is_left_to_its_parser(parsed, flags):
    assert type(parsed(f"--attach run {flags} -- job.sh").config) is LaunchConfig


def test_a_variable_of_torchrun_is_left_to_its_parser(parsed):
    os.environ["PET_ROLE"] = "trainer"
    assert parsed("--attach run -- job.sh").config.role == "trainer"


@pytest.mark.parametrize("policy", ["async", "shadow"])
@pytest.mark.parametrize(
    "line",
    [
        "--nproc-per-node 2 train.py",
        "--nproc-per-node 2 -m train",
        "-- torchrun --nproc-per-node 2 train.py",
        "-- job.sh",
    ],
)
def test_a_policy_that_needs_run_is_refused_at_once_with_the_way_to_go_on(
    parsed, tmp_path, policy, line
):
    (tmp_path / "train.py").write_text("import os, torch, helper")
    (tmp_path / "helper.py").write_text("import train")
    with pytest.raises(UsageError, match="--nnodes MIN:MAX --standby hot"):
        parsed(f"--attach run --policy {policy} {line}")


@pytest.mark.parametrize(
    "program",
    ["train.py", "-m train", "-m project.loop", "-m pip", "by_name.py", "on_path.py", "thin.py"],
)
def test_an_attached_script_that_may_use_run_keeps_its_policy(
    parsed, tmp_path, monkeypatch, program
):
    (tmp_path / "by_name.py").write_text("import importlib")
    (tmp_path / "on_path.py").write_text("import engine")
    (tmp_path / "thin.py").write_text("import installed")
    (tmp_path / "site-packages/installed").mkdir(parents=True)
    (tmp_path / "site-packages/installed/loop.py").write_text("import unbroken")
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    monkeypatch.syspath_prepend(tmp_path / "project")
    (tmp_path / "train.py").write_text("def main():\n    from project import loop")
    (tmp_path / "project").mkdir()
    (tmp_path / "project/loop.py").write_text("from .engine import Run")
    (tmp_path / "project/engine.py").write_text("from unbroken import Run")
    assert parsed(f"--attach run --policy async --nproc-per-node 2 {program}").policy.continues
