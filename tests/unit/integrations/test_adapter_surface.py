"""Our adapters use only what an outsider's adapter gets."""

import ast
import re
from pathlib import Path

from unbroken.integrations import adapter

FOLDER = Path(adapter.__file__).parent
BASE = Path(adapter.__file__).read_text()
SOURCES = [
    text
    for path in FOLDER.rglob("*.py")
    if re.search(r"class \w+\((Adapter|TrainerLoop)\)", text := path.read_text())
]


def test_no_subclass_uses_or_overrides_a_private_member():
    private = set(re.findall(r"self\.(_[a-z]\w*)", BASE))
    classes = [
        node for text in SOURCES for node in ast.parse(text).body if isinstance(node, ast.ClassDef)
    ]
    subclasses = [
        node for node in classes if {"Adapter", "TrainerLoop"} & set(map(ast.unparse, node.bases))
    ]
    used = {
        name
        for node in subclasses
        for name in re.findall(r"(?:self\.|def )(_\w+)", ast.unparse(node))
    }
    assert len(subclasses) >= 8 and not used & private
    assert not [
        text
        for text in SOURCES
        if re.search(r"(own_loop|resume_order|_adapter)\._|\.loop_phase = ", text)
    ]
