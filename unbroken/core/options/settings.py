"""Resolve settings and record their source.

Precedence: argument, UNBROKEN_* variable, unbroken.toml, default.

A `Table` defines one section of unbroken.toml. Variable names, validation and error messages all
derive from it. A dataclass that holds the parsed values can declare its settings itself, with
`option` and `settings_of`.
"""

from __future__ import annotations

import contextlib
import difflib
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

from unbroken.compat.python import parse_toml
from unbroken.core.limits import MAX_SETTINGS_BYTES, MAX_SETTINGS_KEY_DOTS
from unbroken.core.options.values import as_bool, as_choice, as_int
from unbroken.core.ports import environment

FILE_NAME = "unbroken.toml"
FILE_VARIABLE = "UNBROKEN_CONFIG"
OFF_VARIABLE = "UNBROKEN_OFF"
PREFIX = "UNBROKEN_"

MAX_UNKNOWN_VARIABLES = 8

_STRING_OR_COMMENT = re.compile(
    r'"{3}(?:\\.|[^\\])*?(?:"{3,5}|\\?\Z)|"(?:\\.|[^"\\\n])*"?|'
    + r"'{3}.*?(?:'{3,5}|\Z)|'[^'\n]*'?|#[^\n]*",
    re.DOTALL,
)

SECTIONS = ("run", "launch")
"""Valid sections of unbroken.toml. Each is validated by the code that uses it."""

OTHER_VARIABLES = frozenset(
    PREFIX + name
    for name in (
        *(
            "CONFIG",
            "OFF",
            "LAUNCHER_PID",
            "PLACEHOLDER",
            "KEEPER_PID",
            "END_TELLER_PID",
            "JOB_ID",
            "LAUNCH_FILE",
            "PARENT_RECORDS",
            "STOP_SIGNALS",
            "REPLAY",
        ),
        *("ATTACHMENT", "ATTACH_PLUGINS", "USABLE_MEMORY"),
        *(
            "OWN_CHECKPOINT",
            "TRIAL",
            "LEAVE",
            "FAULTS",
            "FAULT_LOG",
            "CAMPAIGN",
            "FUZZ",
            "PREFLIGHT_FILE",
            "FAILURE_DOMAIN",
            "LOCAL_DISK",
            "PEER_TLS",
            "DASHBOARD_TOKEN",
        ),
        "NODE_NAME",
        "DEFAULT_GLOO_IFNAME",
    )
)
"""UNBROKEN_* variables that are not settings."""


@dataclass(frozen=True, kw_only=True)
class Setting:
    """The definition of one setting. If its default is None, passing None means unset.

    Attributes:
        check: Returns the parsed value, or raises ValueError with only the remedy.
        from_text: Converts an environment variable before `check`.
        shown: Formats a value for errors, without secrets.
        is_secret: Listings show the value through `shown` too.
    """

    name: str
    default: Any
    help: str
    check: Callable[[Any], Any]
    from_text: Callable[[str], Any] = str
    shown: Callable[[Any], str] = repr
    is_secret: bool = False

    @property
    def variable(self) -> str:
        """The environment variable."""
        return PREFIX + self.name.upper()


def option(default: Any, check: Callable[[Any], Any], help: str, **more: Any) -> Any:
    """Return a dataclass field that is also a `Setting`, with these attributes.

    Its name is the field's, unless `more` has one.
    """
    setting = {"default": default, "check": check, "help": help, **more}
    return field(
        default_factory=lambda: None if default is None else check(default), metadata=setting
    )


def settings_of(holder: type, prefix: str = "") -> tuple[Setting, ...]:
    """Return the settings that a dataclass declares with `option`, in order."""
    return tuple(
        Setting(**{"name": prefix + one.name, **one.metadata})
        for one in fields(holder)
        if one.metadata
    )


@dataclass(frozen=True)
class Table:
    """The settings of one section, in the order in which they are shown."""

    section: str
    settings: tuple[Setting, ...]

    @property
    def names(self) -> list[str]:
        """All names, sorted."""
        return sorted(setting.name for setting in self.settings)


@dataclass(frozen=True, kw_only=True)
class Found:
    """A resolved setting.

    `given` is the raw value and `value` the parsed one. `origin` is "argument", "default", a
    variable or file:line.
    """

    setting: Setting
    given: Any
    value: Any
    origin: str

    @property
    def is_foreign(self) -> bool:
        """Whether the value was set outside the script."""
        return self.origin not in ("argument", "default")


@dataclass(frozen=True)
class SettingsFile:
    """A parsed unbroken.toml."""

    path: str
    text: str
    content: Mapping[str, Any]

    def place(self, section: str, key: str = "") -> str:
        """Return file:line of a key or of its section header, or only the file if the line cannot
        be found.
        """
        inside = ""
        for number, line in enumerate(self.text.splitlines(), 1):
            if head := re.match(r"\s*\[([^\[\]]+)\]", line):
                inside = head[1].strip().strip("\"'")
                if key and inside.split(".")[:2] == [section, key]:  # such as [run.anomalies]
                    return f"{self.path}:{number}"
            if inside == section and (
                re.match(rf"\s*[\"']?{re.escape(key)}[\"']?\s*[=.]", line) if key else head
            ):
                return f"{self.path}:{number}"
        return self.path


def find_file() -> str | None:
    """Return the file that UNBROKEN_CONFIG names, or unbroken.toml in the working directory or its
    nearest parent within the repository.
    """
    named = environment(FILE_VARIABLE)
    if named:
        return os.path.abspath(named)
    try:
        folder = Path.cwd()
    except FileNotFoundError:  # it has been removed
        return None
    parents = [folder, *folder.parents]
    # Outside a Git repository, only the working directory is searched.
    root = next((one for one in parents if os.path.exists(one / ".git")), folder)
    paths = (str(parent / FILE_NAME) for parent in parents[: parents.index(root) + 1])
    return next(filter(os.path.lexists, paths), None)


def read_file(path: str | None) -> SettingsFile | None:
    """Parse a settings file, if there is one.

    Raises ValueError with the file, the line and the fix.
    """
    if path is None:
        return None
    try:
        with open(path, "rb") as file:
            raw = file.read(MAX_SETTINGS_BYTES + 1)
    except OSError as error:
        why = f"{path} cannot be read: {error.strerror}"
        raise ValueError(
            f"{why}; {FILE_VARIABLE} names it: correct or unset it"
            if environment(FILE_VARIABLE)
            else why
        ) from None
    if len(raw) > MAX_SETTINGS_BYTES:
        raise ValueError(
            f"{path}: larger than {MAX_SETTINGS_BYTES} bytes, the limit for a settings file"
        )
    try:
        text = raw.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = raw.count(b"\n", 0, error.start) + 1
        raise ValueError(f"{path}:{line}: not UTF-8: save it as UTF-8") from None
    _check_key_depth(path, text)
    try:
        content = parse_toml(text)
    except (ValueError, RecursionError) as error:
        # Python itself raises ValueError too, for a number with thousands of digits.
        where = re.search(r"at line (\d+)", str(error))
        raise ValueError(f"{path}{f':{where[1]}' if where else ''}: not TOML: {error}") from None
    return SettingsFile(path, text, content)


def _check_key_depth(path: str, text: str) -> None:
    """Refuse a key with too many dots before the parser sees it."""
    bare = _STRING_OR_COMMENT.sub(lambda match: "\n" * match[0].count("\n"), text)
    for number, line in enumerate(bare.split("\n"), 1):
        if any(key.count(".") > MAX_SETTINGS_KEY_DOTS for key in re.split("[=,]", line)):
            raise ValueError(
                f"{path}:{number}: a key has more than {MAX_SETTINGS_KEY_DOTS} dots: write `name "
                "= value` under a [section]"
            )


def in_force(table: Table, given: Mapping[str, Any] | None = None) -> dict[str, Found]:
    """Resolve a table from `given`, the environment and the settings file that applies here."""
    return gather(table, given or {}, read_file(find_file()))


def gather(table: Table, given: Mapping[str, Any], file: SettingsFile | None) -> dict[str, Found]:
    """Resolve every setting of a table, with explicit arguments in `given`.

    Raises ValueError or TypeError for a bad value.
    """
    _require_known(table, given)
    section = section_of(table, file)
    found = {}
    for setting in table.settings:
        if setting.name in given and (
            given[setting.name] is not None or setting.default is not None
        ):
            found[setting.name] = _checked(
                setting,
                given[setting.name],
                "argument",
                f"{setting.name}={setting.shown(given[setting.name])}",
            )
        elif text := environment(setting.variable):
            found[setting.name] = _checked(
                setting,
                setting.from_text(text),
                setting.variable,
                f"{setting.variable} is {setting.shown(text)}",
            )
        elif setting.name in section:
            assert file is not None
            value, place = section[setting.name], file.place(table.section, setting.name)
            if isinstance(value, str) and setting.from_text is number:  # keep = "5"
                value = number(value)
            found[setting.name] = _checked(
                setting, value, place, f"{place}: {setting.name} = {setting.shown(value)}"
            )
        else:
            value = None if setting.default is None else setting.check(setting.default)
            found[setting.name] = Found(
                setting=setting, given=setting.default, value=value, origin="default"
            )
    return found


def early_option(section: str, name: str) -> Any:
    """Return an option's raw value from the environment or unbroken.toml, or None.

    It is for code that runs before the script has passed its options. The value is checked
    elsewhere.
    """
    if text := environment(PREFIX + name.upper()):
        return text
    with contextlib.suppress(ValueError, AttributeError):
        file = read_file(find_file())
        return None if file is None else file.content.get(section, {}).get(name)
    return None


def early_choice(section: str, name: str) -> Any:
    """Like `early_option`, for a choice such as "off", which may be written in any letter case."""
    return as_choice(early_option(section, name))


def strange_variables(names: Mapping[str, str], *tables: Table) -> dict[str, str]:
    """Map each unknown UNBROKEN_* variable to the closest known name, or ""."""
    known = OTHER_VARIABLES | {setting.variable for table in tables for setting in table.settings}
    return {
        name: _nearest(name, known)
        for name in sorted(names)
        if name.startswith(PREFIX) and name not in known
    }


def unknown_variables_warning(names: Mapping[str, str], *tables: Table) -> str:
    """Return a warning about unknown UNBROKEN_* variables, or "".

    A typo would otherwise be ignored silently.
    """
    unknown = strange_variables(names, *tables)
    listed = [f"{name} (did you mean {near}?)" if near else name for name, near in unknown.items()]
    if not listed:
        return ""
    more = ", ..." if len(listed) > MAX_UNKNOWN_VARIABLES else ""
    return f"unknown environment variable {', '.join(listed[:MAX_UNKNOWN_VARIABLES])}{more}"


def _require_known(table: Table, given: Mapping[str, Any]) -> None:
    unknown = sorted(set(given) - set(table.names))
    if unknown:
        near = sorted({_nearest(name, table.names) for name in unknown} - {""})
        meant = f" (did you mean {' or '.join(map(repr, near))}?)" if near else ""
        raise TypeError(
            f"{table.section.title()}() got unknown options {unknown}; known are "
            f"{table.names}{meant}"
        )


def section_of(table: Table, file: SettingsFile | None) -> Mapping[str, Any]:
    """Return the table's section. Raise ValueError for unknown sections and keys."""
    if file is None:
        return {}
    for name, value in file.content.items():
        if name not in SECTIONS:
            here = f"did you mean {name!r} in [{table.section}]?" if name in table.names else ""
            near = _nearest(name, SECTIONS) if isinstance(value, dict) else ""
            meant = here or (
                f"did you mean [{near}]?"
                if near
                else f"sections are {', '.join(f'[{one}]' for one in SECTIONS)}"
            )
            place = file.place(name) if isinstance(value, dict) else file.place("", name)
            raise ValueError(f"{place}: {name!r} is not known here: {meant}")
        if not isinstance(value, dict):
            raise ValueError(
                f"{file.place('', name)}: {name!r} must be a section: write [{name}] and its keys "
                "below"
            )
    section: Mapping[str, Any] = file.content.get(table.section, {})
    for key in section:
        if key not in table.names:
            near = _nearest(key, table.names)
            meant = f"did you mean {near!r}?" if near else f"known are {', '.join(table.names)}"
            raise ValueError(
                f"{file.place(table.section, key)}: [{table.section}] has no {key!r}: {meant}"
            )
    return section


def _checked(setting: Setting, given: Any, origin: str, head: str) -> Found:
    try:
        return Found(setting=setting, given=given, value=setting.check(given), origin=origin)
    except (ValueError, TypeError) as error:
        # A wrong type stays a TypeError only for an argument. A variable or a file must be named.
        if isinstance(error, TypeError) and origin == "argument":
            raise
        raise ValueError(f"{head}: {error}") from None


def _nearest(name: str, known: Any) -> str:
    return next(iter(difflib.get_close_matches(name, sorted(known), n=1)), "")


def number(text: str) -> Any:
    """Parse an integer. Other text is returned unchanged, for the setting's check to refuse."""
    return int(text) if re.fullmatch(r"\s*[+-]?\d+(_\d+)*\s*", text) and len(text) < 40 else text


def whole(value: Any, at_least: int = 1, at_most: int | None = None, what: str = "") -> int:
    """Validate an integer within bounds."""
    value = as_int(value)
    if not isinstance(value, int) or isinstance(value, bool) or value < at_least:
        raise ValueError(f"give a whole number of at least {at_least}")
    if at_most is not None and value > at_most:
        raise ValueError(f"at most {at_most}{what}")
    return value


def boolean(value: Any) -> bool:
    """Validate a boolean in any of its usual spellings."""
    value = as_bool(value)
    if not isinstance(value, bool):
        raise ValueError("give True or False (true or false, 1 or 0, yes or no, on or off)")
    return value


def one_of(value: Any, allowed: Mapping[str, str]) -> str:
    """Validate a choice in any letter case.

    `allowed` maps each choice to its explanation, or "".
    """
    value = as_choice(value)
    if not isinstance(value, str) or value not in allowed:
        words = [
            f'"{word}"' + (f" ({meaning})" if meaning else "") for word, meaning in allowed.items()
        ]
        raise ValueError(f"give {', '.join(words[:-1])} or {words[-1]}")
    return value


def choice(*words: str) -> Callable[[Any], str]:
    """Return the check for choices that need no explanation."""
    return lambda value: one_of(value, dict.fromkeys(words, ""))
