"""Only `worker/job_files` hooks file functions, or tells by a path's name what it is."""

import re

import pytest

from tests.rigs.paths import ROOT

HOOKS = (
    r"Patch\(\s*[\w.]+,\s*(os|io|builtins|shutil|pathlib|tokenize),\s*(?!putenv|__import__)\w"
    r"|\bhook_os\(|\"(os\.(rename|remove|mkdir|rmdir|link)|sqlite3\.connect)\"|event == \"open\""
    r"|_open_zipfile_writer|\bptrace\("
)
PATH_RULES = r"__pycache__|/\.cache/|torchinductor_|[\"|]\.(ckpt|pth)[\"|]|\(checkpoint\|"

EXCEPTIONS = {
    "patching/table.py": "only names the targets",
    "core/host/mounts.py": "guards `mkdir` against a lost mount, also in unattached jobs",
    "data/fetch_watch.py": "only notes what a dataset opens, also in jobs that are not attached",
    "worker/standby/tracer.py": "runs as a file, without the package",
    "diagnosis/causes.py": "reads the text of an error, and decides nothing about a file",
}


@pytest.mark.parametrize("pattern", [HOOKS, PATH_RULES], ids=["hooks", "path rules"])
def test_no_other_package_has_them(pattern):
    package = ROOT / "unbroken"
    found = {
        str(path.relative_to(package))
        for path in package.rglob("*.py")
        if re.search(pattern, path.read_text())
    }
    inside = {path for path in found if path.startswith("worker/job_files/")}
    assert inside and not found - inside - EXCEPTIONS.keys()
    if pattern is PATH_RULES:
        assert inside == {"worker/job_files/classify.py"}
