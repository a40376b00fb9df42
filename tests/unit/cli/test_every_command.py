"""What holds for the output of every command."""

import json
import os
import re
import subprocess
import sys
from itertools import pairwise

import pytest
import typer

from tests.rigs.commands import run_command
from tests.rigs.launch import TIMEOUT_S
from tests.rigs.tiny_run import end_agent, train
from tests.rigs.warm import search_path
from unbroken.cli.app import app
from unbroken.core import errors


def commands(command, words=()):
    yield words
    for name, inner in getattr(command, "commands", {}).items():
        yield from commands(inner, (*words, name))


ALL = list(commands(typer.main.get_command(app)))
COLUMNS = 200  # those of `run_command`


def has_broken_line(text):
    """Return True if a line ends within a sentence, although the next word would fit."""
    rows = [line.strip("│ ") for line in text.splitlines()]
    lines = [line.rstrip("│ ") for line in text.splitlines()]
    return any(
        re.search(r"[\w,`]$", line)
        and re.match(r"[\w`/-]+[ .]?(?! )", row)
        and not re.match(r"\S+( \S+)?  |-|Usage", row)
        and len(line) + len(row.split()[0]) < COLUMNS - 10
        for (line, _), (_, row) in pairwise(zip(lines, rows, strict=True))
    )


@pytest.mark.parametrize("words", ALL, ids=" ".join)
def test_help_has_no_broken_line_and_no_python_type(words):
    done = run_command(*words, "--help")
    assert done.returncode == 0 and "unbroken" in done.stdout
    assert not re.search(r"<(bool|str|list)", done.stdout)
    # The options of `run` are laid out by argparse.
    assert words == ("run",) or not has_broken_line(done.stdout), done.stdout


ARGUMENTS = {
    "run": "--attach {0} -- {0}/missing",
    "check": "{0}/missing.py",
    "demo": "--dir {0}",
    "stop": "{0}",
    "save": "{0}",
    "rollback": "{0} 2",
    "status": "{0} --price 2€",
    "dashboard": "{0} --stall-after {0}",
    "report": "{0} --price 2€",
    "logs": "{0} --to jsonl:{0}.jsonl",
    "certify": "{0}",
    "export": "{0} --to {0}-exported",
    "leave": "--attach {0}/missing -- true",
    "prune": "{0} --keep 2",
    "ls": "{0}",
    "show": "{0}",
    "diff": "{0}@2 {0}",
    "branch": "{0} 2 枝",
    "import": "{0} {0}-imported",
    "materialize": "{0} 9",
    "verify": "{0}",
    "repair": "{0} --from {0}-other",
    "compact": "{0}",
    "quantise": "{0} --dry-run",
    "replicate": "{0} {0}-copy",
    "failover": "{0}",
    "doctor": "{0}",
    "preflight": "--nnodes {0}",
    "selftest": "--job {0}",
    "drain": "{0}",
    "plan": "--params 8B --gpus 64 --days 1 --price 2€",
    "simulate": "--params 8B --gpus 64 --days 1 --replications 2",
    "health": "--from {0}/kernel.log",
    "health train": "{0} --model {0}.model",
    "health evaluate": "{0} --model {0}.model",
}
"""A use of each command with a folder. Those that would run for long end at their arguments."""

OWN_CLASSES = "|".join(name for name, kind in vars(errors).items() if isinstance(kind, type))
ASCII_LOCALE = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}


def words_of(name, folder):
    return [*name.split(), *ARGUMENTS[name].format(folder).split()]


def test_every_command_has_its_arguments():
    assert set(ARGUMENTS) == {" ".join(words) for words in ALL[1:]}


@pytest.mark.parametrize("name", sorted(set(ARGUMENTS) - {"run", "check", "preflight", "doctor"}))
def test_a_refusal_is_one_line_without_our_class(tmp_path, name):
    (tmp_path / "foreign").mkdir()
    (tmp_path / "foreign" / "notes.txt").touch()
    done = run_command(*words_of(name, "foreign"), cwd=tmp_path)
    printed = done.stdout + done.stderr
    assert not re.search(rf"\b({OWN_CLASSES}|ValueError):", printed)
    if done.returncode in (3, 4):
        assert re.fullmatch(r"unbroken: ERROR: .*\n", done.stderr)


def in_ascii_locale(*words, cwd, **variables):
    done = subprocess.run(
        [sys.executable, *words],
        env=os.environ | ASCII_LOCALE | {"PYTHONPATH": search_path()} | variables,
        cwd=cwd,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=TIMEOUT_S,
    )
    printed = done.stdout.decode(errors="replace")
    assert not re.search("codec can|surrogates not allowed", printed), printed
    return done.returncode, printed


EACH_COMMAND = """
import contextlib, json, os, sys, traceback
from unbroken.cli.app import main
for words in json.loads(sys.argv[1]):
    print("$", ascii(words), flush=True)
    sys.argv = ["unbroken", *(os.fsdecode(word.encode()) for word in words)]
    with contextlib.suppress(SystemExit):
        try:
            main()
        except Exception:
            traceback.print_exc()
"""


@pytest.mark.long
def test_no_command_crashes_in_an_ascii_locale(tmp_path):
    uses = [[*words, "--help"] for words in ALL]
    for folder in ("run", "训练"):
        train(tmp_path / folder, 3)
        end_agent(tmp_path / folder)
        (tmp_path / folder / "kernel.log").write_text(
            "[12.0] NVRM: Xid (PCI:0000:3b:00): 79, name=训练, GPU has fallen off the bus.\n"
        )
        uses += [words_of(name, folder) for name in ARGUMENTS]
    code, printed = in_ascii_locale("-c", EACH_COMMAND, json.dumps(uses), cwd=tmp_path)
    assert code == 0 and "Traceback" not in printed, printed
    assert "PYTHONUTF8=1" in printed and "rename it" not in printed


FAILING = """
import os, torch
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(4):
    if step == 2:
        raise OSError(f"样本 {os.listdir('data')[0]}")
    model(torch.ones(2)).sum().backward()
    optimizer.step()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "flags", [[], ["--attach", "run", "--loops", "--", sys.executable]], ids=["plain", "attached"]
)
def test_a_job_reports_its_error_in_an_ascii_locale(tmp_path, flags):
    (tmp_path / "train.py").write_text(FAILING, encoding="utf-8")
    (tmp_path / "data" / "é").mkdir(parents=True)
    words = ["run", "--max-restarts", "0", "--log-dir", "logs", *flags, "train.py"]
    code, printed = in_ascii_locale("-m", "unbroken", *words, cwd=tmp_path)
    assert code == 5 and printed.count("Traceback") == 1, printed
    assert re.search(r"failed at .*\.py:7.*OSError: \\u6837", printed), printed
    uses = [["status", "run"], ["report", "run" if flags else "logs"]]
    _, printed = in_ascii_locale("-c", EACH_COMMAND, json.dumps(uses), cwd=tmp_path)
    # The job's last lines have its own traceback.
    assert all(path.endswith("train.py") for path in re.findall(r'File "(.*?)"', printed)), printed
    assert "OSError: \\u6837" in printed, printed


@pytest.mark.long
def test_an_argument_that_the_locale_cannot_read_is_refused_with_a_remedy_that_works(tmp_path):
    words = ["-m", "unbroken", "run", "--attach", "run", "--", "echo", "训练"]
    code, printed = in_ascii_locale(*words, cwd=tmp_path)
    assert code == 2 and "set PYTHONUTF8=1" in printed
    code, printed = in_ascii_locale(*words, cwd=tmp_path, PYTHONUTF8="1")
    assert code == 0 and "训练" in printed
