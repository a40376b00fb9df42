"""The lowest supported versions: that all places agree on them, and what a user sees below them."""

import os
import subprocess
import sys

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from tests.rigs.paths import ROOT
from unbroken.compat.python import parse_toml
from unbroken.core.interpreter.floors import FLOORS, too_old

PROJECT = parse_toml((ROOT / "pyproject.toml").read_text())["project"]


def lowest_versions(lines):
    requirements = (Requirement(line) for line in lines if line and not line.startswith("#"))
    return {
        one.name: Version(bound.version)
        for one in requirements
        for bound in one.specifier
        if bound.operator in (">=", "==")
    }


def test_the_extras_allow_each_version_from_the_floor():
    declared = lowest_versions(
        line for extra in PROJECT["optional-dependencies"].values() for line in extra
    )
    declared["pytorch-lightning"] = declared["lightning"]
    assert {name: declared[name].release for name in FLOORS} == FLOORS


def test_the_oldest_environment_has_the_lowest_dependencies():
    tested = lowest_versions((ROOT / "tests/versions/torch-2.6.txt").read_text().splitlines())
    declared = lowest_versions(PROJECT["dependencies"])
    # torch and pytest decide on these.
    for name in declared.keys() - {"tomli", "typing-extensions"}:
        assert tested[name].release[: len(declared[name].release)] == declared[name].release, name


def test_the_install_cannot_downgrade_a_package():
    assert {
        bound.operator for line in PROJECT["dependencies"] for bound in Requirement(line).specifier
    } == {">="}


@pytest.mark.parametrize(
    ("version", "is_too_old"),
    [
        ("2.5.1+cu124", True),
        ("1.13.1", True),
        ("2.6.0a0+df5bbc0", False),
        ("2.10.0", False),
        (None, False),
    ],
)
def test_versions_are_compared_as_numbers(version, is_too_old):
    assert bool(too_old("torch", version)) == is_too_old


@pytest.mark.long
@pytest.mark.parametrize(
    ("package", "version", "floor", "arguments"),
    [
        ("torch", "2.5.1", "2.6", ["-m", "unbroken", "run", "train.py"]),
        (
            "torch",
            "2.5.1",
            "2.6",
            ["-m", "unbroken", "run", "--attach", "run", "--", "python", "train.py"],
        ),
        ("torch", "2.5.1", "2.6", ["-m", "unbroken", "check", "train.py"]),
        ("torch", "2.5.1", "2.6", ["-m", "unbroken", "demo"]),
        ("torch", "2.5.1", "2.6", ["-c", "import unbroken; unbroken.follow"]),
        ("transformers", "4.45.2", "4.46", ["-c", "import unbroken.integrations.huggingface"]),
    ],
)
def test_below_a_floor_one_line_names_the_version_and_the_floor(
    tmp_path, package, version, floor, arguments
):
    record = tmp_path / f"{package}-{version}.dist-info"
    record.mkdir()
    (record / "METADATA").write_text(f"Name: {package}\nVersion: {version}\n")
    env = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)])}
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=tmp_path,
        env=env,
        capture_output=True,
        text=True,
        check=False,
    )
    (line,) = done.stderr.splitlines()
    assert (
        f"{package} {version} is installed, but unbroken needs {package} {floor} or newer" in line
    )
    assert (done.returncode, done.stdout) == (4, "")
