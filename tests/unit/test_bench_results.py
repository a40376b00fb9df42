"""Each benchmark result names its commit, so that a stale figure can be recognised."""

from __future__ import annotations

import json
import re

import pytest

from bench.record import CHECKOUT, module_of, with_commit


def test_every_result_names_its_commit():
    files = sorted(CHECKOUT.glob("bench/results/*.json"))
    assert files
    for file in files:
        found = json.loads(file.read_text())
        for result in found if isinstance(found, list) else [found]:
            assert re.match(r"[0-9a-f]{8}", result.get("commit", "")), (
                f"write {file.name} with python -m bench.record"
            )


def test_the_commit_is_added_to_the_json_that_ends_the_output():
    assert with_commit('[Gloo] connected\n{"trial": 1}\n{\n "s": 2\n}\n', "abc") == {
        "commit": "abc",
        "s": 2,
    }
    assert with_commit('[{"s": 2}]', "abc") == [{"commit": "abc", "s": 2}]
    with pytest.raises(ValueError, match="does not end with JSON"):
        with_commit("done\n", "abc")


def test_every_result_is_cited_and_every_recipe_names_a_benchmark():
    pages = "".join(
        (CHECKOUT / page).read_text() for page in ("bench/README.md", "docs/benchmarks.md")
    )
    names = [file.name for file in CHECKOUT.glob("bench/results/*.json")]
    assert [name for name in names if f"results/{name})" not in pages] == []
    recipes = (CHECKOUT / "bench/recipes.mk").read_text()
    for name, module in re.findall(r"\t\$\(call record,(\w+)(?:,(\w+))?", recipes):
        assert module_of(module or name).count(".") == 2


def test_each_further_figure_names_the_version_that_was_measured():
    figures = (CHECKOUT / "bench/README.md").read_text().partition("## Further figures")[2]
    rows_and_paragraphs = re.split(r"\n\n|\n(?=\|)", figures)
    cited = [part for part in rows_and_paragraphs if "](results/" in part]
    assert cited
    assert [
        part for part in cited if not re.search(r"(\[results\sof|\|)\s\d+\.\d+\.\d+", part)
    ] == []
