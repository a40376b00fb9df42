"""Programs written against a release keep working: its signatures, flags, options, JSON keys, exit
codes, metrics and journal order.
"""

import contextlib
import enum
import inspect
import json
import pkgutil
import re
import shlex
import shutil
import signal
from pathlib import Path

import msgspec
import pytest
import torch
import typer
from prometheus_client.parser import text_string_to_metric_families
from starlette.testclient import TestClient
from torch.distributed.run import get_args_parser
from typer.testing import CliRunner

import unbroken
from tests.rigs import tiny_run, torture_runs
from tests.rigs.journals import journal
from tests.rigs.large_job import large_job
from tests.rigs.launch import run_job
from tests.rigs.pinned import key_paths
from tests.scripts import plain_loops
from unbroken.cli.app import app
from unbroken.cluster.flags.command import parser
from unbroken.core.journal import events as journal_events
from unbroken.core.options.permissions import Permission
from unbroken.core.options.settings import OTHER_VARIABLES
from unbroken.core.ports import SystemClock
from unbroken.launch_options import LAUNCH
from unbroken.planner.quantities import Money
from unbroken.training.config import RUN
from unbroken.web.server import make_app
from unbroken.web.watcher import Options, Watcher

ROOT = Path(__file__).parents[2]
DOCUMENTED = re.findall(r"^<!-- (unbroken[\w.]*)", (ROOT / "docs/api.md").read_text(), re.MULTILINE)
NEED_ENGINES = ("deepspeed", "megatron", "torchtitan")


def parameters(name, function):
    """Yield each parameter with its position, if it can be given by position, and its default."""
    yield name
    for position, one in enumerate(inspect.signature(function).parameters.values()):
        place = f" at {position}" if one.kind is one.POSITIONAL_OR_KEYWORD else ""
        if one.kind not in (one.VAR_KEYWORD, one.VAR_POSITIONAL):
            yield f"{name}({one.name}){place}"
        # A later parameter that is only positional makes it so too, which no caller notices.
        if one.name == "self" and not place:
            yield f"{name}(self) at 0"
        if isinstance(one.default, str | int | float | None):
            yield f"{name}({one.name}) defaults to {one.default!r}"


def signatures(name):
    found = pkgutil.resolve_name(name)
    if inspect.isfunction(found):
        yield from parameters(name, found)
        return
    yield name
    # That one is Python's.
    if (
        inspect.isclass(found)
        and inspect.isfunction(found.__init__)
        and not issubclass(found, enum.Enum)
    ):
        yield from parameters(name, found)
    for key, member in inspect.getmembers(found):
        is_ours = str(getattr(getattr(member, "fget", member), "__module__", "")).startswith(
            "unbroken"
        )
        if not key.startswith("_") and is_ours:
            yield from (
                parameters(f"{name}.{key}", member)
                if inspect.isfunction(member)
                else [f"{name}.{key}"]
            )
    yield from (f"{name}.{field}" for field in getattr(found, "__struct_fields__", ()))


def test_signatures(pinned):
    names = [
        name for name in DOCUMENTED if not any(f".{engine}" in name for engine in NEED_ENGINES)
    ]
    pinned.check("signatures", (fact for name in names for fact in signatures(name)))


def flags(name, command):
    arguments = [one for one in command.params if one.param_type_name == "argument"]
    yield from (f"{name} <{one.name}> at {position}" for position, one in enumerate(arguments))
    yield from (
        f"{name} {flag}"
        for one in command.params
        if one not in arguments
        for flag in (*one.opts, *one.secondary_opts)
    )
    for word, inner in getattr(command, "commands", {}).items():
        yield from flags(f"{name} {word}", inner)


def test_flags(pinned):
    ours = [
        action
        for action in parser()._actions
        if action.dest not in {one.dest for one in get_args_parser()._actions}
    ]
    launcher = [
        f"{flag} {choice}".strip()
        for action in ours
        for flag in action.option_strings
        for choice in ("", *(action.choices or ()))
    ]
    pinned.check(
        "flags",
        [
            *flags("unbroken", typer.main.get_command(app)),
            *(f"unbroken run {flag}" for flag in launcher),
        ],
    )
    assert set(get_args_parser()._option_string_actions) <= set(parser()._option_string_actions), (
        "all of torchrun's flags are taken"
    )


def test_event_names(pinned):
    pinned.check(
        "events",
        (
            kind.name
            for kind in vars(journal_events).values()
            if isinstance(kind, journal_events.EventType)
        ),
    )


def test_documented_variables_that_are_no_options(pinned):
    documented = set(
        re.findall(r"UNBROKEN_\w+", "".join(map(Path.read_text, ROOT.glob("docs/*.md"))))
    )
    pinned.check("variables", OTHER_VARIABLES & documented)


def test_the_words_of_if_changed(pinned):
    pinned.check("choices", (one.value for one in Permission), "if_changed: ")


def test_routes(pinned, folders):
    watcher = Watcher(str(folders / "run"), Options(), SystemClock())
    pinned.check("routes", (one.path for one in make_app(watcher, "t", SystemClock()).routes))


def test_options(pinned):
    pinned.check(
        "options",
        (
            f"[{table.section}] {one.name} {one.variable}"
            for table in (RUN, LAUNCH)
            for one in table.settings
        ),
    )


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """A followed run that was interrupted once, the same run without that, a damaged one, and files
    for the commands to read.
    """
    root = tmp_path_factory.mktemp("folders")
    with pytest.raises(plain_loops.Killed):
        plain_loops.epochs(root / "run", kill_at=5, num=1)
    for name in ("run", "whole"):
        plain_loops.epochs(root / name, num=1)
        tiny_run.end_agent(root / name)
    shutil.copytree(root / "whole", root / "damaged")
    for pack in root.glob("damaged/packs/*/*.pack"):
        pack.write_bytes(b"")
    unbroken.Store(root / "empty").close()
    (root / "foreign").mkdir()
    (root / "foreign" / "notes.txt").touch()
    torch.save({"weight": torch.ones(2)}, root / "weights.pt")
    (root / "kernel.log").write_text(
        "[12.000000] NVRM: Xid (PCI:0000:3b:00): 79, pid=1, GPU has fallen off the bus.\n"
    )
    return root


COMMANDS = [
    "ls run",
    "ls missing",
    "ls foreign",
    "show run",
    "show run --step 1000",
    "show run --clock",
    "logs run --to jsonl:rows.jsonl",
    "status run --total-steps 10 --price 2",
    "report run --price 2",
    "diff run whole",
    "verify run",
    "verify damaged",
    "certify run --against whole",
    "certify damaged",
    "export run --to exported",
    "export empty --to exported",
    "import weights.pt imported",
    "branch run 7 other",
    "prune run --keep 1",
    "compact run",
    "quantise run --keep-exact 1",
    "repair damaged --from whole",
    "replicate run copy",
    "failover run",
    "drain run",
    "doctor --config",
    "health --from kernel.log",
    "plan --params 8B --gpus 64 --days 1 --price 2",
    "plan --gpus 0",
    "simulate --gpus 64 --params 8B --days 1 --replications 2",
]


@pytest.mark.parametrize("command", COMMANDS)
def test_json_keys_and_exit_codes(pinned, folders, tmp_path, monkeypatch, command):
    monkeypatch.chdir(shutil.copytree(folders, tmp_path / "copy"))
    result = CliRunner().invoke(app, [*shlex.split(command), "--json"], catch_exceptions=False)
    pinned.check("exit_codes", [str(result.exit_code)], f"{command}: ")
    pinned.check("json_keys", key_paths(json.loads(result.stdout.splitlines()[-1])), f"{command}: ")


def test_metric_names(pinned, folders, tmp_path):
    run = large_job(tmp_path, steps=3000, nodes=16)
    watcher = Watcher(str(run.folder), Options(price=Money(2)), run)
    watcher.update()
    text = (
        TestClient(make_app(watcher, "t", SystemClock()), base_url="http://localhost")
        .get("/metrics", auth=("", "t"))
        .text
    )
    samples = [one for family in text_string_to_metric_families(text) for one in family.samples]
    labels = [(one.name, {} if "run" in one.labels else one.labels) for one in samples]
    pinned.check(
        "metrics",
        (" ".join([name, *map("=".join, sorted(values.items()))]) for name, values in labels),
        "prometheus: ",
    )
    CliRunner().invoke(
        app,
        ["logs", str(folders / "run"), "--to", f"jsonl:{tmp_path}/rows.jsonl"],
        catch_exceptions=False,
    )
    pinned.check(
        "metrics",
        key_paths(json.loads((tmp_path / "rows.jsonl").read_text().splitlines()[-1])),
        "sinks: ",
    )


def story(directory):
    """Return the journals as words.

    Consecutive steps are one word. Records whose place depends on timing are left out.
    """
    words = [
        record.get("name", record["type"])
        for record in journal(directory)
        if record["type"] != "root"
    ]
    timed = ("evaluation", "memory_only", "recovery", "compared", "interrupted")
    words = [word for word in words if word not in timed]
    return [
        word
        for word, before in zip(words, ["", *words], strict=False)
        if (word, before) != ("step", "step")
    ]


def life(directory, driver, at_step_2=lambda: None):
    """Train up to step 4."""
    if driver == "Run":
        run = tiny_run.open_run(directory, total_steps=4, lose_at_most="1h")
        for batch in run:
            for micro in batch:
                micro.backward(tiny_run.loss_of(run.model, micro))
            run.step()
            if run.completed == 2:
                at_step_2()
        return
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    run = unbroken.follow(directory, model=model, optimizer=optimizer)
    for _ in run.steps(4):
        (loss := model(torch.ones(1))).backward()
        optimizer.step()
        run.step(loss)
        if run.completed == 2:
            at_step_2()
    run.close()


def crash():
    raise plain_loops.Killed


@pytest.mark.parametrize("driver", ["Run", "follow"])
@pytest.mark.parametrize("interruption", ["nothing", "an exception", "SIGTERM"])
def test_journal_order(pinned, directory, driver, interruption):
    if interruption != "nothing":
        with contextlib.suppress(plain_loops.Killed, SystemExit):
            life(
                directory,
                driver,
                crash
                if interruption == "an exception"
                else lambda: signal.raise_signal(signal.SIGTERM),
            )
    life(directory, driver)
    tiny_run.end_agent(directory)
    pinned.check_order("journal_order", story(directory), f"{driver} after {interruption}: ")


@pytest.mark.long
def test_the_launchers_json_keys_exit_codes_and_journal_order(pinned, directory, tmp_path):
    fault = {"at": "step.backward", "step": 3, "rank": 1, "generation": 0}
    arguments = ["--nproc-per-node", "2", torture_runs.SCRIPT, directory, "5", "1"]
    done = run_job("--json", *arguments, env={"UNBROKEN_FAULTS": json.dumps([fault])}, code=None)
    tiny_run.end_agent(directory)
    pinned.check_order("journal_order", story(directory), "Run after a killed worker: ")
    (recovery,) = [record for record in journal(directory) if record.get("name") == "recovery"]
    pinned.check("json_keys", key_paths(recovery), "the journal's recovery event: ")
    ends = {"run survives": done}
    for name, code in {
        "run fails": "raise KeyError",
        "run refused": "import unbroken; raise SystemExit(unbroken.Refused.exit_code)",
    }.items():
        (tmp_path / "script.py").write_text(code)
        ends[name] = run_job("--json", "--preload", "", tmp_path / "script.py", code=None)
    for name, end in ends.items():
        pinned.check("exit_codes", [str(end.returncode)], f"{name}: ")
        pinned.check("json_keys", key_paths(json.loads(end.stdout.splitlines()[-1])), f"{name}: ")


def fields(kind, path=""):
    """Yield the key paths that a type can have as JSON."""
    for field in getattr(kind, "fields", ()):
        inner = f"{path}.{field.encode_name}" if path else field.encode_name
        yield inner
        yield from fields(field.type, inner)
    for option in getattr(kind, "types", ()):
        yield from fields(option, path)
    if hasattr(kind, "item_type"):
        yield from fields(kind.item_type, f"{path}[]")


PRINTED_RECORDS = {
    "check": "unbroken.training.check.CheckResult",
    "demo": "unbroken.cli.demo.main.DemoResult",
    "demo --policy": "unbroken.cli.demo.policies.PolicyDemoResult",
    "leave": "unbroken.cli.leave.OwnCheckpoint",
    "doctor": "unbroken.health.doctor.examine.Report",
    "health evaluate": "unbroken.health.learning.model.Score",
    "materialize": "unbroken.cluster.materialize.Materialized",
    "selftest": "unbroken.cli.selftest.main.SelfTestResult",
    "preflight": "unbroken.health.job.preflight.Preflight",
}
"""The commands that need processes or data sets, and the records that they print."""


@pytest.mark.parametrize("command", PRINTED_RECORDS)
def test_json_keys_of_printed_records(pinned, command):
    pinned.check(
        "json_keys",
        fields(msgspec.inspect.type_info(pkgutil.resolve_name(PRINTED_RECORDS[command]))),
        f"{command}: ",
    )
