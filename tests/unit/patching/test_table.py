"""The table of patches and hooks agrees with the source, the manual and `doctor --patches` (I36).

tests/e2e/trainers/test_declared_patches.py compares it with running jobs.
"""

import ast
import json
import re
from collections import defaultdict
from functools import cache
from itertools import groupby

from typer.testing import CliRunner

from tests.rigs.paths import ROOT
from unbroken.cli.app import app
from unbroken.integrations import patch_list
from unbroken.patching.table import ROWS
from unbroken.worker.attach import import_hooks

PACKAGE = ROOT / "unbroken"
PAGE = ROOT / "docs/patches.md"
TABLE_BEGINS = "<!-- The rest is written from unbroken/patching/table.py. -->\n"

HOOK_CALL = re.compile(
    r"\b(sys\.(?:addaudithook|setprofile|settrace|setswitchinterval)"
    r"|signal\.signal|os\.register_at_fork"
    r"|faulthandler\.(?:enable|register)|torch\.library\.Library"
    r"|mallopt|prctl|libc\.signal|_set_terminate|set_custom_reduce_scatter"
    r"|_?register_(?:\w+_)?(?:hook|callback))\("
    r"|\b(atexit\.register|register_post_accumulate_grad_hook)\b(?![\"`])"
    r"|\b(sys\.(?:meta_path|path_hooks))\.(?:insert|append)|\b(sys\.(?:\w*hook|std\w+)) = "
    r"|\bos\.environ\[\"(PATH)\"\] = "
    r"|\((Torch\w+Mode)\):"
    r"|\bvars\([\w.]+\)(?:\[\"(\w+)\"\] = |\.setdefault\(\"(\w+)\", )(?:partial|self\._|method)"
)
"""The ways to have our code called without a `Patch`. The group that matches names the way."""

OWN_PROCESSES = (
    "agent/",
    "cli/",
    "cluster/",
    "health/",
    "core/host/keyboard",
    "worker/forkserver/server",
    "worker/standby/tracer",
)
"""No user's program runs with the hooks of these modules."""


@cache
def sources():
    return {
        str(path.relative_to(PACKAGE).with_suffix("")): path.read_text()
        for path in sorted(PACKAGE.rglob("*.py"))
        if path.parent != PACKAGE / "patching"
    }


def attributes_of(row):
    return {target.rpartition(".")[2] for target in row.expanded_targets()}


def test_each_call_of_patch_names_only_the_attributes_of_its_row():
    num_calls, undeclared = 0, []
    for module, text in sources().items():
        for node in ast.walk(ast.parse(text)) if "Patch(" in text else ():
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "Patch":
                num_calls += 1
                assert len(node.args) == 2, f"{module}:{node.lineno} names no row"
                if row := ROWS.get(getattr(node.args[0], "attr", "")):
                    names = {word.arg for word in node.keywords} - {None, "may_add", "decorate"}
                    undeclared += [(module, name) for name in names - attributes_of(row)]
    assert num_calls > 100
    assert undeclared == []


def test_each_row_of_a_patch_is_used():
    used = set(re.findall(r"\bdeclared\.([A-Z0-9_]+)\b", "".join(sources().values())))
    assert used == {name for name, row in ROWS.items() if not row.registered_in}


def test_the_hooks_in_the_source_are_those_of_the_table():
    declared = defaultdict(set)
    for row in ROWS.values():
        for module in row.registered_in.split():
            declared[module] |= attributes_of(row)
    found = {
        module: {"".join(groups).rpartition(".")[2] for groups in HOOK_CALL.findall(text)}
        for module, text in sources().items()
        if not module.startswith(OWN_PROCESSES)
    }
    undeclared = {module: ways - declared[module] for module, ways in found.items()}
    assert {module: ways for module, ways in undeclared.items() if ways} == {}
    assert [module for module, ways in declared.items() if ways and not found[module] & ways] == []


def table_in_markdown():
    lines = []
    features = groupby(ROWS.items(), lambda item: item[1].feature)
    patches = {patch.name.upper(): patch for patch in patch_list.declared_patches()}
    for feature, rows in features:
        lines += ["", f"## {feature.title}", "", f"To turn these off: {feature.off}", ""]
        lines += ["| Target | Purpose | Phases |", "|---|---|---|"]
        for name, row in rows:
            targets = "<br>".join(f"`{one.replace(',', ', ')}`" for one in row.targets.split())
            phases = patch_list.describe_phases(patches[name])
            lines.append(f"| {targets} | {row.purpose} | {phases} |")
    return "\n".join([*lines, ""])


def test_the_manual_prints_the_table(request):
    introduction, _, table = PAGE.read_text().partition(TABLE_BEGINS)
    if request.config.getoption("--pin"):
        PAGE.write_text(introduction + TABLE_BEGINS + (table := table_in_markdown()))
    assert table == table_in_markdown(), "run this test with --pin"


def test_doctor_prints_every_target(monkeypatch):
    monkeypatch.setattr(import_hooks, "PATCHES", {})
    targets = {target for row in ROWS.values() for target in row.expanded_targets()}
    assert {"builtins.open", "os.rename", "torch.seed", "sys.addaudithook"} < targets

    printed = json.loads(CliRunner().invoke(app, ["doctor", "--patches", "--json"]).stdout)
    assert {target for row in printed["declared"] for target in row["targets"]} == targets

    text = "".join(CliRunner().invoke(app, ["doctor", "--patches"]).stdout.split())
    assert [target for target in targets if target not in text] == []
