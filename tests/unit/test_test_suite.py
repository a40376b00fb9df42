"""Tests and benchmarks share their helpers through tests/rigs."""

import ast
import re

from tests.rigs.paths import ROOT

SELF_IMPORTS = {
    (f"tests/golden/{name}.py", f"tests.golden.{name}")
    for name in ("test_containers", "test_unusual_holders")
}
"""Their golden files store the names of their classes, which include the module."""

IMPORT_IN_STRING = re.compile(r"\b(?:from|import) (tests\.[\w.]+)")


def imported_names(source):
    """Yield the imports that may name a test file, also from the text of an embedded script."""
    if "test_" not in source.replace("def test_", ""):  # parsing every file takes seconds
        return
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module or ''}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield from IMPORT_IN_STRING.findall(node.value)


def test_no_file_imports_from_a_test_file():
    paths = [*(ROOT / "tests").rglob("*.py"), *(ROOT / "bench").rglob("*.py")]
    test_modules = {path.stem for path in paths if path.match("test_*.py")}
    found = {
        (str(path.relative_to(ROOT)), name)
        for path in paths
        for name in imported_names(path.read_text())
        if test_modules.intersection(name.split("."))
    }
    assert found == SELF_IMPORTS, "move the shared helpers to tests/rigs"
