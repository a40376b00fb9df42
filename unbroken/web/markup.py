"""Build HTML and SVG. Every plain string is escaped, so users' text cannot become markup."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from html import escape
from importlib import resources

from unbroken.core.log import terminal_safe

ASSETS = {
    "static/live.js": "text/javascript",
    "static/page.js": "text/javascript",
    "static/panel.js": "text/javascript",
    "static/chart.js": "text/javascript",
    "static/uplot/uPlot.iife.min.js": "text/javascript",
    "static/uplot/uPlot.min.css": "text/css",
}
"""The files that the live page loads, with their media types."""


class Html(str):
    """Markup that is already escaped."""


Child = str | None | Iterable["Child"]
"""Text, `Html`, nothing, or any nesting of these."""


def tag(
    name: str, classes: str = "", /, *children: Child, **attributes: str | float | None
) -> Html:
    """Return an element.

    An underscore in an attribute's name stands for a hyphen, and an attribute that is None is left
    out.
    """
    return Html(
        f"{_opening(name, {'class': classes or None} | attributes)}{join(children)}</{name}>"
    )


def void(name: str, /, **attributes: str | float | None) -> Html:
    """Return an element that has no content and no end tag, such as an input."""
    return Html(_opening(name, attributes))


def choice(key: str, value: str, text: str, *, is_current: bool | None = None) -> Html:
    """Return a button that sets a parameter of the page's address. An empty value removes it."""
    return tag(
        "button",
        "",
        text,
        data_key=key,
        value=value,
        aria_pressed=None if is_current is None else str(is_current).lower(),
    )


def join(child: Child) -> Html:
    """Escape and concatenate."""
    if isinstance(child, str):
        return child if isinstance(child, Html) else Html(_escaped(child))
    return Html("".join(map(join, child or ())))


def table(
    header: Sequence[str], rows: Iterable[Sequence[Child]], numeric: Iterable[int] = ()
) -> Html:
    """Return a table that scrolls sideways if it must.

    The columns in `numeric` are aligned right.
    """
    right = set(numeric)

    def row(name: str, cells: Sequence[Child]) -> Html:
        return tag(
            "tr",
            "",
            (tag(name, "num" if index in right else "", cell) for index, cell in enumerate(cells)),
        )

    body = tag("tbody", "", (row("td", cells) for cells in rows))
    return tag("div", "scroll", tag("table", "", tag("thead", "", row("th", header)), body))


def card(name: str, title: str, *children: Child, aside: Child = None, wide: bool = False) -> Html:
    """Return a titled section. The dashboard's script replaces sections by `name`."""
    heading = tag("header", "", tag("h2", "", title), tag("div", "aside", aside))
    return tag("section", "card wide" if wide else "card", heading, children, id=name)


def document(title: str, *sections: Child, is_live: bool = False) -> str:
    """Return a page.

    A static one has no script and loads nothing, and a live one loads only `ASSETS`.
    """
    head = [
        Html(
            '<meta charset="utf-8"><meta name="viewport" '
            'content="width=device-width,initial-scale=1">'
        ),
        Html('<link rel="icon" href="data:,">') if is_live else None,
        tag("title", "", title),
        void("link", rel="stylesheet", href="static/uplot/uPlot.min.css") if is_live else None,
        tag("style", "", Html(asset("style.css"))),
    ]
    script = (
        [
            tag("script", src="static/uplot/uPlot.iife.min.js"),
            tag("script", src="static/live.js", type="module"),
        ]
        if is_live
        else None
    )
    body = tag("body", "", tag("main", "", sections), script)
    return f"<!doctype html>{tag('html', '', tag('head', '', head), body, lang='en')}\n"


def content_security_policy() -> str:
    """Return the policy that allows the page's own style by its hash, and files and requests of its
    own server.
    """
    style = base64.b64encode(hashlib.sha256(asset("style.css").encode()).digest()).decode()
    allowed = (
        f"style-src 'self' 'sha256-{style}'; script-src 'self'; connect-src 'self'; img-src data:"
    )
    return (
        f"default-src 'none'; {allowed}; base-uri 'none'; form-action 'none'; frame-ancestors "
        "'none'"
    )


@cache
def asset(name: str) -> str:
    """Return a file of this package."""
    return resources.files("unbroken.web").joinpath(name).read_text(encoding="utf-8")


def _opening(name: str, attributes: Mapping[str, str | float | None]) -> str:
    written = "".join(
        f' {key.replace("_", "-")}="{_escaped(str(value))}"'
        for key, value in attributes.items()
        if value is not None
    )
    return f"<{name}{written}>"


def _escaped(text: str) -> str:
    return escape(terminal_safe(text))
