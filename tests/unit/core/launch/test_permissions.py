"""The words of `if_changed`."""

import pytest

from tests.rigs.paths import ROOT
from unbroken.core.options.permissions import Permission, check_permissions


@pytest.mark.parametrize(
    ("given", "usual"),
    [
        ("stop", "stop"),
        ("Continue", "continue"),
        ("edits, data", "data,edits"),
        ("stop,lost", "lost"),
    ],
)
def test_words_are_combined(given, usual):
    assert check_permissions(given) == usual


@pytest.mark.parametrize("given", ["yes", "data,", True])
def test_an_unknown_word_gets_the_list(given):
    with pytest.raises(ValueError, match=r"continue.*settings, data"):
        check_permissions(given)


@pytest.mark.parametrize("permission", Permission)
def test_the_manual_has_each_word(permission):
    assert f"| `{permission.value}` |" in (ROOT / "docs/restarts.md").read_text()
