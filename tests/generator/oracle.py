"""Judge what an attached job has left, against what the plain command leaves."""

import base64
import contextlib
import enum
import os
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path, PurePath

from tests.generator.formats import lines
from unbroken.checkpoint.certificate.certify import certify
from unbroken.core.errors import NoCheckpoint
from unbroken.store.paths import RUN
from unbroken.store.tiers.disk import DiskTier

REFUSED = 4
SECRET = "madeupmailphrase"
TOKEN = "made-up-token"
OLD_REFUSAL = r"unbroken\.core\.errors\.(?:Refused|LayoutMismatch): "
"""Up to 0.4.0, a refusal is printed as an exception."""
_VARYING = re.compile(r"[0-9a-f]{32}|\d{8}-\d{6}")


class Verdict(enum.Enum):
    """From best to worst."""

    EQUAL = "equal"
    REPEATED = "equal up to repeated rows"
    KEPT = "kept and named"
    WARNED = "other settings, with a warning"
    STOPPED = "stopped with a remedy"
    INVALID = "PLAIN COMMAND FAILED"
    FAILED = "OTHER FAILURE"
    WRONG = "WRONG WITH EXIT CODE 0"
    LOST = "LOST BYTES"

    @property
    def severity(self):
        return list(Verdict).index(self)

    @property
    def is_failure(self):
        return self.severity > Verdict.STOPPED.severity


@dataclass(frozen=True)
class Compare:
    """How a file is compared. By default, the bytes must be equal.

    Attributes:
        read: Returns the rows that count.
        may_repeat: After a restart, a row can be there twice, because a cut would not be certain.
        may_be_kept: After a restart, rows can be in an old version that unbroken names.
        is_precious: Every line that was ever in the file must stay, even if `read` leaves it out.
        is_random: These files must differ from each other as they do plainly, and never change.
    """

    read: Callable = lines
    may_repeat: bool = False
    may_be_kept: bool = False
    is_precious: bool = False
    is_random: bool = False


@dataclass
class Outcome:
    """How a job has ended.

    Attributes:
        code: None after a hang.
        earlier: The files at each fault.
        problems: What went wrong, besides the files and the exit code.
        resumes: The `Resume`s in the certificates of its runs.
    """

    code: int | None = 0
    files: dict = field(default_factory=dict)
    output: str = ""
    earlier: list = field(default_factory=list)
    was_interrupted: bool = False
    problems: list = field(default_factory=list)
    resumes: list = field(default_factory=list)


def read_files(folder):
    """Return the content of each file and link below `folder`, by relative path."""
    files = {}
    for parent, folders, names in os.walk(folder):
        folders[:] = set(folders) - {"__pycache__"}
        for path in (Path(parent, name) for name in names + folders):
            with contextlib.suppress(FileNotFoundError):  # the job may be running
                if path.is_symlink():
                    files[str(path.relative_to(folder))] = f"-> {os.readlink(path)}".encode()
                elif path.is_file():
                    files[str(path.relative_to(folder))] = path.read_bytes()
    return files


def read_resumes(folder):
    """Return what the certificates of all runs below `folder / "runs"` say of their resumes."""
    resumes = []
    for path in sorted(folder.glob(f"runs/**/{RUN}")):
        with contextlib.suppress(NoCheckpoint):
            resumes += certify(DiskTier(str(path.parent))).resumes
    return resumes


def exposed_secrets(folder):
    """Name our files that hold the token, or let others read the private file's secret."""
    for name, data in read_files(folder).items():
        if not _is_ours(name):
            continue
        for word in data.split(b'"'):
            with contextlib.suppress(ValueError):
                data += base64.b64decode(word, validate=True)
        way = [folder / part for part in (name, *PurePath(name).parents[:-1])]
        is_exposed = SECRET.encode() in data and all(p.stat().st_mode & 0o055 for p in way)
        if is_exposed or TOKEN.encode() in data:
            yield f"{name} exposes a secret"


def judge(plain, got, rules):
    """Return the verdict and its reasons, worst first."""
    findings = list(_losses(plain, got, rules))
    wrong = Verdict.WRONG if got.code == 0 else Verdict.FAILED
    findings += [(wrong, problem) for problem in got.problems]
    messages = _messages(got)
    # The files cannot show this, because a restart from step 0 makes the same ones.
    findings += [(wrong, text) for text in messages if "is turned off after an unexpected" in text]
    # No program trains with a library below its floor.
    findings += [(wrong, text) for text in messages if "is installed, but unbroken needs" in text]
    if got.code is None:
        findings.append((Verdict.FAILED, "it hangs"))
    elif got.code == plain.code and not (got.code and _has_skipped_run(got, messages)):
        differences = list(_differences(plain, got, rules))
        findings += [(verdict or wrong, why) for verdict, why in differences]
        is_right = all(verdict for verdict, _ in differences)
        findings += [(wrong, why) for why in _wrong_grades(got, messages, is_right=is_right)]
    elif messages and got.was_interrupted and _is_stop(got, messages):
        findings.append((Verdict.STOPPED, " | ".join(messages[-3:])))
    else:
        findings.append((wrong, f"exit code {got.code}: {' | '.join(messages[-2:])}"))
    findings = sorted(dict.fromkeys(findings), key=lambda finding: -finding[0].severity)
    return findings[0][0] if findings else Verdict.EQUAL, [why for _, why in findings]


def _wrong_grades(got, messages, *, is_right):
    """A right result must not be called inexact, and a wrong one not verified (I34)."""
    if is_right:
        claims = [text for text in messages if "inexact resume" in text]
        claims += [one.reasons[0] for one in got.resumes if one.verdict == "inexact"]
        yield from (f"a right result is called inexact: {claim}" for claim in claims[:1])
    elif {one.verdict for one in got.resumes} == {"verified"}:
        yield "a wrong result is called verified"


def _is_stop(got, messages):
    """A script that fails by itself keeps its exit code, and the message gives the remedy."""
    is_unprepared = any("before its training began" in text for text in messages)
    return got.code == REFUSED or is_unprepared or (got.code and _has_skipped_run(got, messages))


def _has_skipped_run(got, messages):
    return got.was_interrupted and any("was not opened" in text for text in messages[-1:])


def _is_ours(path):
    return path.startswith("runs/") or ".unbroken-kept" in path


def _messages(got):
    redirected = [data for path, data in got.files.items() if not _is_ours(path)]
    text = b"\n".join(redirected).decode(errors="replace") + "\n" + got.output
    return messages_in(text)


def messages_in(text):
    return re.findall(rf"^(?:unbroken: |{OLD_REFUSAL})(.*)", text, re.MULTILINE)


def _rule(path, rules):
    return next((rule for pattern, rule in rules.items() if fnmatch(path, pattern)), Compare())


def _rows(files, rules):
    """Return the rows of the job's files. Times and uuids in their names are masked."""
    rows = {}
    draws = {}
    for path, data in sorted(files.items()):
        if _is_ours(path):
            continue
        name = _VARYING.sub("#", path)
        while name in rows:
            name = "another " + name
        rule = _rule(path, rules)
        if rule.is_random:
            data = b"as in " + draws.setdefault(data, name).encode()
        rows[name] = rule.read(data)
    return rows


def _losses(plain, got, rules):
    """Find what existed at a fault, should have stayed, and is in no old version either."""
    right = _rows(plain.files, rules)
    final = _rows(got.files, rules)
    elsewhere = [
        data
        for path, data in got.files.items()
        if _is_ours(path) or _VARYING.sub("#", path) not in right or _VARYING.search(path)
    ]
    for files in got.earlier:
        for path, rows in _rows(files, rules).items():
            rule = _rule(path, rules)
            read = lines if rule.is_precious else rule.read
            if rule.is_precious:
                gone = set(lines(files[path])) - set(lines(got.files.get(path, b"")))
            elif rows == right.get(path, [])[: len(rows)] or rule.may_repeat:
                gone = set(rows) & set(right.get(path, ())) - set(final.get(path, ()))
            else:
                continue  # the plain command replaces this version too
            if not gone or rule.is_random:
                continue
            moved = gone - set(lines(plain.files.get(path, b"")))
            if lost := gone.difference(*map(read, elsewhere)):
                yield Verdict.LOST, f"{path} has lost {len(lost)} rows, such as {min(lost)[:50]}"
            elif rule.is_precious and got.code == 0 and moved:
                yield Verdict.WRONG, f"{len(moved)} rows were moved out of {path}"


def _named_versions(got):
    """Return the old versions whose path, or whose folder of old versions, a message names."""
    text = "\n".join(_messages(got)) + "\n"
    return [
        data
        for path, data in got.files.items()
        if _is_ours(path)
        for place in map(str, (path, *PurePath(path).parents))
        if re.search("kept|cut-", place) and re.search(re.escape(place) + r"/?[.,;:)]*\s", text)
    ]


def _differences(plain, got, rules):
    """Yield the verdict for each file that differs, or None where no rule allows that."""
    right = _rows(plain.files, rules)
    final = _rows(got.files, rules)
    for files in got.earlier:
        for path, data in files.items():
            is_draw = not _is_ours(path) and _rule(path, rules).is_random
            if is_draw and data and got.files.get(path, data) != data:
                yield None, f"{path} was drawn again"
    for path in sorted(final.keys() ^ right.keys()):
        yield None, f"{path} is {'missing' if path in right else 'unexpected'}"
    for path in sorted(final.keys() & right.keys()):
        wanted, rows = right[path], final[path]
        if rows == wanted:
            continue
        rule = _rule(path, rules)
        missing = set(wanted) - set(rows)
        foreign = set(rows) - set(wanted)
        remaining = iter(rows)
        verdict = None
        if got.was_interrupted and not foreign:
            if rule.may_repeat and all(row in remaining for row in wanted):
                verdict = Verdict.REPEATED
            elif rule.may_be_kept and missing:
                is_kept = not missing.difference(*map(rule.read, _named_versions(got)))
                verdict = Verdict.KEPT if is_kept else None
        counts = f"{len(missing)} missing, {len(foreign)} foreign"
        yield verdict, f"{path} has {len(rows)} rows for {len(wanted)} ({counts})"
