"""Build HTML and SVG. Every plain string is escaped, so users' text cannot become markup."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable, Sequence
from functools import cache
from html import escape
from importlib import resources

from unbroken.core.log import terminal_safe


class Html(str):
    """Markup that is already escaped."""


Child = str | None | Iterable["Child"]
"""Text, `Html`, nothing, or any nesting of these."""


def tag(name: str, classes: str = "", /, *children: Child, **attributes: str | float | None) -> Html:
    """Return an element. An underscore in an attribute's name stands for a hyphen, and an attribute that is None is left out."""
    given = {"class": classes or None} | attributes
    written = "".join(f' {key.replace("_", "-")}="{_escaped(str(value))}"' for key, value in given.items() if value is not None)
    return Html(f"<{name}{written}>{join(children)}</{name}>")


def join(child: Child) -> Html:
    """Escape and concatenate."""
    if isinstance(child, str):
        return child if isinstance(child, Html) else Html(_escaped(child))
    return Html("".join(map(join, child or ())))


def table(header: Sequence[str], rows: Iterable[Sequence[Child]], numeric: Iterable[int] = ()) -> Html:
    """Return a table that scrolls sideways if it must. The columns in `numeric` are aligned right."""
    right = set(numeric)

    def row(name: str, cells: Sequence[Child]) -> Html:
        return tag("tr", "", (tag(name, "num" if index in right else "", cell) for index, cell in enumerate(cells)))

    body = tag("tbody", "", (row("td", cells) for cells in rows))
    return tag("div", "scroll", tag("table", "", tag("thead", "", row("th", header)), body))


def card(name: str, title: str, *children: Child, aside: Child = None, wide: bool = False) -> Html:
    """Return a titled section. The dashboard's script replaces sections by `name`."""
    heading = tag("header", "", tag("h2", "", title), tag("div", "aside", aside))
    return tag("section", "card wide" if wide else "card", heading, children, id=name)


def document(title: str, *sections: Child, is_live: bool = False) -> str:
    """Return a page that loads nothing. Only a live one has a script."""
    head = [
        Html('<meta charset="utf-8"><meta name="viewport" content="width=device-width,initial-scale=1">'),
        Html('<link rel="icon" href="data:,">') if is_live else None,
        tag("title", "", title),
        tag("style", "", Html(_asset("style.css"))),
    ]
    script = tag("script", "", Html(_asset("live.js"))) if is_live else None
    return f"<!doctype html>{tag('html', '', tag('head', '', head), tag('body', '', tag('main', '', sections), script), lang='en')}\n"


def content_security_policy() -> str:
    """Return the policy that allows the page's own style and script by their hashes, and requests to its own server."""
    style, script = (base64.b64encode(hashlib.sha256(_asset(name).encode()).digest()).decode() for name in ("style.css", "live.js"))
    allowed = f"style-src 'sha256-{style}'; script-src 'sha256-{script}'; connect-src 'self'; img-src data:"
    return f"default-src 'none'; {allowed}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"


@cache
def _asset(name: str) -> str:
    return resources.files("unbroken.web").joinpath(name).read_text(encoding="utf-8")


def _escaped(text: str) -> str:
    return escape(terminal_safe(text))
