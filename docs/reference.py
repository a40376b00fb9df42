"""Write the options in cli.md and the entries of api.md from the source, for `make docs`.

Both pages are committed, so that they can be read without building the site. The exit code is 1 if
a page was out of date.

In api.md, each entry follows a line such as `<!-- unbroken.Store -->`. A class is shown with its
public members, unless that line lists some, as in `<!-- unbroken.Store: save load -->`. A `-` there
lists none.
"""

import re
import sys
from argparse import SUPPRESS
from html import escape
from pathlib import Path

import griffe
import typer.main
from typer.core import TyperGroup

import unbroken
from unbroken.cli.app import app
from unbroken.cluster.flags.command import _with_own_flags, bare_parser

DOCS = Path(__file__).parent
OPTIONS_BEGIN = "<!-- `make docs` writes the rest from the commands' help. -->\n"
ENTRY = re.compile(
    r"^(<!-- (unbroken[\w.]*)(?:: (.+))? -->\n)(?s:.*?)(?=^<!-- unbroken|^## |\Z)", re.M
)
UNLISTED = ("own_loop", "declaration")
"""Members of `Adapter` that only our own adapters use."""


def own_run_flags() -> list[tuple[list[str], str]]:
    """Return each flag that `unbroken run` adds to torchrun's, with its help."""
    return [
        (action.option_strings[:1], action.help.replace("%%", "%"))
        for action in _with_own_flags(bare_parser())._actions
        if action.option_strings and action.dest != "help" and action.help not in (None, SUPPRESS)
    ]


def command_options(group: TyperGroup, prefix: str) -> list[str]:
    """Return the lines of a section for each command, with its help and a table of its options."""
    lines = []
    for name, command in group.commands.items():
        lines += ["", f"## {prefix} {name}", "", escape(command.help, quote=False)]
        options = [(one.opts, one.help) for one in command.params if one.help and not one.hidden]
        if f"{prefix} {name}" == "unbroken run":
            options = own_run_flags()
        if options:
            lines += ["", "| Option | Meaning |", "|---|---|"]
            lines += [
                f"| `{', '.join(flags)}` | {escape(text, quote=False)} |" for flags, text in options
            ]
        if isinstance(command, TyperGroup):
            lines += command_options(command, f"{prefix} {name}")
    return lines


def signature(name: str, function: griffe.Function) -> str:
    """Return a call with its parameters' types and defaults, one on each line if they are many."""
    words = []
    for one in function.parameters:
        star = {"variadic positional": "*", "variadic keyword": "**"}.get(one.kind.value, "")
        if one.kind.value == "keyword-only" and not any(word[0] == "*" for word in words):
            words.append("*")
        if one.name not in ("self", "cls"):
            annotation = f": {one.annotation}" if one.annotation else ""
            default = f" = {one.default}" if one.default and not star else ""
            words.append(f"{star}{one.name}{annotation}{default}")
    result = "" if str(function.returns) == "None" else f" -> {function.returns}"
    if len(line := f"{name}({', '.join(words)}){result}") <= 96:
        return line
    return "\n".join([f"{name}(", *(f"    {word}," for word in words), f"){result}"])


def paragraphs(docstring: griffe.Docstring | None) -> list[str]:
    """Convert a docstring to Markdown. Its sections, such as `Args`, become lists."""
    found = []
    for section in docstring.parse("google", warnings=False) if docstring else ():
        if section.kind.value == "text":
            found.append(section.value)
        elif section.kind.value == "admonition":
            found += [f"{section.title}:", section.value.description]
        else:
            items = []
            for item in section.value:
                name = getattr(item, "name", "") or item.annotation
                items.append(f"- `{name}`: " * bool(name) + item.description.replace("\n", "\n  "))
            found += [f"{section.kind.value.capitalize()}:", "\n".join(items)]
    return found


def entry(title: str, thing: griffe.Object, members: str = "", level: int = 3) -> list[str]:
    """Return the paragraphs for a module, class, function or attribute."""
    found = [] if thing.is_module else [f"{'#' * level} `{title}`"]
    function = thing.all_members.get("__init__") if thing.is_class else thing
    if function is not None and function.is_function:
        found.append(f"```py\n{signature(thing.name, function)}\n```")
    found += [] if thing.is_module else paragraphs(thing.docstring)
    for name, member in thing.all_members.items() if thing.is_class or thing.is_module else ():
        is_public = not (name.startswith("_") or name in UNLISTED or member.is_imported)
        if thing.is_module:  # its members are shown as those of the package
            is_public = name in unbroken.__all__
        if (name in members.split() if members else is_public) and member.docstring:
            owner = "unbroken" if thing.is_module else thing.name
            found += entry(f"{owner}.{name}", member, level=level + thing.is_class)
    return found


def written_pages() -> dict[Path, str]:
    """Return the text that each page should have."""
    package = griffe.load("unbroken", search_paths=[DOCS.parent], allow_inspection=False)

    def write_entry(match: re.Match[str]) -> str:
        marker, name, members = match.groups(default="")
        thing = package[name.removeprefix("unbroken.")]
        return "\n".join([marker, "\n\n".join(entry(name, thing, members)), "\n"])

    cli, api = DOCS / "cli.md", DOCS / "api.md"
    options = command_options(typer.main.get_command(app), "unbroken")
    introduction = cli.read_text().partition(OPTIONS_BEGIN)[0]
    return {
        cli: introduction + OPTIONS_BEGIN + "\n".join([*options, ""]),
        api: ENTRY.sub(write_entry, api.read_text()).rstrip() + "\n",
    }


if __name__ == "__main__":
    outdated = {page: text for page, text in written_pages().items() if page.read_text() != text}
    for page, text in outdated.items():
        page.write_text(text)
        print(f"docs/{page.name} was out of date. It has been written again: commit it.")
    sys.exit(bool(outdated))
