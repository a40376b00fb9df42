"""Which functions of the product the long tests of each file have run.

`tests/recording.py` writes the record, and `tests/changed.py` reads it. A function is named like
`store/copies/copy_writer.py:CopyWriter.copy`, and includes the functions that are nested in it.
"""

import ast
import json
import lzma

from tests.rigs.paths import ROOT

PATH = ROOT / "tests/coverage_record.json.xz"
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def functions_in(node, prefix=""):
    """Yield the qualified name and the node of each function and method in a syntax tree."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, FUNCTIONS):
            yield prefix + child.name, child
        elif isinstance(child, ast.ClassDef):
            yield from functions_in(child, f"{prefix}{child.name}.")
        elif not isinstance(child, ast.expr):
            yield from functions_in(child, prefix)


def load(path=PATH):
    """Return the set of functions for each test file."""
    if not path.exists():
        return {}
    stored = json.loads(lzma.decompress(path.read_bytes()))
    return {
        test: {name for name, bit in zip(stored["functions"], bits, strict=True) if bit == "1"}
        for test, bits in stored["tests"].items()
    }


def save(record, path=PATH):
    functions = sorted(set().union(*record.values()))
    tests = {
        test: "".join("01"[name in record[test]] for name in functions) for test in sorted(record)
    }
    path.write_bytes(lzma.compress(json.dumps({"functions": functions, "tests": tests}).encode()))
