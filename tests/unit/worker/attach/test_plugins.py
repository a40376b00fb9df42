"""Another package adds a stack to `--attach` through an entry point."""

import ast
import importlib
import os
import sys

import pytest

from tests.rigs.paths import ROOT
from unbroken.integrations import adapter
from unbroken.worker.attach import import_hooks, plugins


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Returns a function that installs a plug-in with this source for the module `some_stack`, as
    the launcher and a worker would.
    """
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(import_hooks, "PATCHES", {})
    monkeypatch.setattr(import_hooks, "_plugins", {})
    monkeypatch.setenv(import_hooks.PLUGINS, "")
    (tmp_path / "some_stack.py").write_text("is_patched = False\n")
    (info := tmp_path / "some_plugin-1.dist-info").mkdir()
    (info / "METADATA").write_text("Name: some-plugin\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[unbroken.attach]\nsome_stack = some_plugin : patch\n")

    def install(source):
        (tmp_path / "some_plugin.py").write_text(source)
        plugins.export_plugins()
        import_hooks.install()

    yield install
    for name in ("some_stack", "some_plugin"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize("is_preloaded", [False, True])
def test_a_plug_in_is_imported_with_its_stack_and_not_before(install, is_preloaded):
    if is_preloaded:
        importlib.import_module("some_stack")
    install("def patch(module):\n    module.is_patched = True\n")
    assert "some_stack=some_plugin:patch" in os.environ[import_hooks.PLUGINS]
    assert ("some_plugin" in sys.modules) == is_preloaded
    assert importlib.import_module("some_stack").is_patched


@pytest.mark.parametrize("source", ["1 / 0", "def patch(module):\n    1 / 0"])
def test_a_broken_plug_in_gives_a_warning_and_the_stack_still_imports(install, capsys, source):
    install(source)
    assert not importlib.import_module("some_stack").is_patched
    assert "some_stack (division by zero)" in capsys.readouterr().err


def test_the_example_is_short_and_uses_only_public_names():
    source = (ROOT / "examples/unbroken-mmengine/unbroken_mmengine.py").read_text()
    assert len(source.splitlines()) <= 160
    nodes = list(ast.walk(ast.parse(source)))
    (ours,) = [
        node
        for node in nodes
        if isinstance(node, ast.Import | ast.ImportFrom) and "unbroken" in ast.unparse(node)
    ]
    assert ours.module == adapter.__name__ and {alias.name for alias in ours.names} <= set(
        adapter.__all__
    )
    own = {
        node.attr
        for node in nodes
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self"
    }
    assert not [name for name in own if name.startswith("_") or name == "own_loop"]
