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


@pytest.mark.parametrize("page", ["README.md", "bench/README.md", "docs/benchmarks.md"])
def test_no_page_quotes_the_figures_of_a_named_release(page):
    """The pages have the present figures. The changelog has the history."""
    releases = re.findall(r"^## (\d\S*)$", (CHECKOUT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert releases
    assert not set(releases) & set(re.findall(r"\d+\.\d+\.\d+", (CHECKOUT / page).read_text()))
