"""The links, commands, options and stored records that the manual names match the code."""

from __future__ import annotations

import ast
import builtins
import inspect
import pkgutil
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

import msgspec
import pytest
import typer.main

import unbroken
from tests.rigs.spec_reader import Broken, Folder
from tests.tiers import all_areas
from unbroken.cli.app import app
from unbroken.cluster.attached.stopped_set_up import StoppedSetUp
from unbroken.cluster.flags.command import parser
from unbroken.core import errors
from unbroken.core.journal import records
from unbroken.core.options.settings import SettingsFile, Table, gather
from unbroken.launch_options import LAUNCH
from unbroken.same_training.preparations import PreparationNote
from unbroken.same_training.runs import RunNote
from unbroken.same_training.settings import LaunchSettings
from unbroken.state import flatten, generators, scalars, tensors
from unbroken.store import paths
from unbroken.training.config import RUN
from unbroken.worker.job_files.logs import Length
from unbroken.worker.job_files.tallies import Tally
from unbroken.worker.job_files.undo import SavedFiles
from unbroken.worker.job_files.versions import Kept
from unbroken.worker.record.entries import Entry, FileState

ROOT = Path(__file__).resolve().parents[2]
INDEXES = [ROOT / "bench/README.md", ROOT / "examples/README.md"]
READMES = ["README.md", "README.zh.md"]
DOCS = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *INDEXES])
GOLDENS = [ROOT / "tests" / "golden" / name / "run" for name in ("v1", "v1b", "v2", "v5", "v6")]
GOLDEN = GOLDENS[1]
NONCE = "0123456789abcdef" * 2


def text_of(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


def blocks(text: str, language: str = "") -> list[str]:
    """Fenced code blocks of one language."""
    return [
        code
        for found, code in re.findall(r"^```(\w*)\n(.*?)^```$", text, re.S | re.M)
        if found == language
    ]


def rows(text: str) -> Iterator[list[str]]:
    """Cells of every table row but headings' rulers."""
    for line in re.findall(r"^\|(.*)\|$", text, re.M):
        cells = [cell.strip() for cell in re.split(r"(?<!\\)\|", line)]
        if not all(re.fullmatch(r"-*", cell) for cell in cells):
            yield cells


def words(text: str) -> list[str]:
    """What stands in `backticks`."""
    return re.findall(r"`([^`\n]+)`", text)


# -- links -----------------------------------------------------------------------------------------


def anchor(heading: str) -> str:
    """A heading's anchor, as code hosts make it."""
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")


def anchors_of(page: Path) -> list[str]:
    return [
        anchor(heading)
        for heading in re.findall(r"^#+ (.*)$", page.read_text(encoding="utf-8"), re.M)
    ]


@pytest.mark.parametrize("document", DOCS, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_resolve(document: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", document.read_text(encoding="utf-8")):
        if re.match(r"https?://", target):
            continue
        name, _, place = target.partition("#")
        path = (document.parent / name).resolve() if name else document
        assert path.exists(), f"{document.name}: {target} leads nowhere"
        if place:
            assert place in anchors_of(path), f"{document.name}: {target} names no heading"


def test_every_page_and_anchor_that_the_source_names_exists() -> None:
    patterns = (
        "unbroken/**/*.py",
        "bench/**/*.py",
        "tests/**/*.py",
        "examples/**/*.py",
        "examples/**/*.y*ml",
        "examples/slurm/*",
    )
    files = [file for pattern in patterns for file in ROOT.glob(pattern)]
    reference = re.compile(r"(docs/[\w-]+\.md)(?:#([\w-]+))?")
    named = [
        (file, *found)
        for file in files
        for found in reference.findall(file.read_text(encoding="utf-8"))
    ]
    assert named
    for file, page, place in named:
        assert (ROOT / page).exists(), f"{file}: there is no {page}"
        if place:
            assert place in anchors_of(ROOT / page), f"{file}: {page} has no heading {place}"


# -- code and commands -----------------------------------------------------------------------------


@pytest.mark.parametrize("document", DOCS, ids=lambda path: path.name)
def test_snippets_use_names_commands_and_flags_that_exist(document: Path) -> None:
    text = document.read_text(encoding="utf-8")
    for code in blocks(text, "python"):
        for node in ast.walk(ast.parse(code)):
            if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "unbroken":
                assert hasattr(unbroken, node.attr)
    commands = typer.main.get_command(app).commands
    targets = re.findall(r"^([a-z-]+):", text_of("Makefile"), re.M)
    scripts = "".join(blocks(text, "sh")).replace("\\\n", "").splitlines()
    typed = re.findall(r"^\$ (.*)", "".join(blocks(text, "console")), re.M)
    for line in [*scripts, *typed, *words(text)]:
        if match := re.match(r"unbroken ([a-z]+)([^#]*)", line):
            command = commands[match[1]]
            command = getattr(command, "commands", {}).get(
                match[2].strip().partition(" ")[0], command
            )
            flags = {flag for option in command.params for flag in option.opts} | {"--help"}
            if match[1] in ("run", "check", "leave", "preflight"):
                flags |= set(parser()._option_string_actions)
            assert set(re.findall(r"--[a-z-]+", match[2].partition(".py")[0])) <= flags, line
        if match := re.match(r"make ([a-z-]+)", line):
            assert match[1] in targets
        if match := re.match(r"make (\w+) NAME=([a-z-]+)", line):
            assert f"\n{match[1]}-{match[2]}:" in text_of("bench/recipes.mk"), line


@pytest.mark.parametrize("document", DOCS, ids=lambda path: path.name)
def test_benchmarks_exist_and_only_their_page_links_to_results(document: Path) -> None:
    text = document.read_text(encoding="utf-8")
    for name in re.findall(r"\bbench[./]([a-z_]\w*(?:[./][a-z_]+)?)", text):
        path = ROOT / "bench" / name.removesuffix(".py").replace(".", "/")
        assert name.startswith("results") or path.exists() or path.with_suffix(".py").exists()
    if document.name != "benchmarks.md":
        assert not re.findall(r"\]\([./]*bench/results/.*?\)", text)


def test_the_chinese_guide_has_the_commands_outputs_and_links_of_the_english_one() -> None:
    english = text_of("docs/getting-started.md")
    chinese = text_of("docs/getting-started.zh.md")
    assert blocks(english, "console")
    for language in ("sh", "console", "python"):
        assert blocks(chinese, language) == blocks(english, language)
    assert sorted(words(chinese)) == sorted(words(english))

    def links(text: str) -> list[str]:
        return re.findall(r"\]\(([^)\s]+)\)", text.replace(".zh.md", ".md"))

    assert links(chinese) == links(english)


def first_run_of_the_guide() -> list[str]:
    """The lines of the guide's first transcript of `unbroken run`."""
    transcripts = blocks(text_of("docs/getting-started.md"), "console")
    return next(one for one in transcripts if one.startswith("$ unbroken run")).splitlines()


@pytest.mark.parametrize("readme", READMES)
def test_the_readme_quotes_the_log_of_the_guide(readme: str) -> None:
    _diagram, log = blocks(text_of(readme), "text")
    assert set(log.splitlines()) <= set(first_run_of_the_guide())


def shell_commands(text: str) -> list[str]:
    """The lines of a page's shell blocks, without their comments."""
    lines = "".join(blocks(text, "sh")).splitlines()
    return [line.partition("#")[0].strip() for line in lines if line]


@pytest.mark.parametrize("readme", READMES)
def test_the_readme_installs_and_runs_as_the_guide_does(readme: str) -> None:
    """A long test runs the commands of the guide's transcripts."""
    guide = text_of("docs/getting-started.md")
    install = shell_commands(guide)[0]
    run = first_run_of_the_guide()[0].removeprefix("$ ")
    assert shell_commands(text_of(readme)) == [install, run, "make demo", "make test"]


def test_the_readmes_have_the_same_code_links_and_figures() -> None:
    def facts(text: str) -> tuple[list[str], ...]:
        links = re.findall(r"\]\(((?!#)[^)\s]+)\)", text.replace(".zh.md", ".md"))
        return sorted(words(text)), links, sorted(re.findall(r"\d+(?:\.\d+)?", text))

    english, chinese = map(text_of, READMES)
    assert facts(chinese) == facts(english)


def test_the_readmes_list_every_page() -> None:
    pages = {page.name for page in (ROOT / "docs").glob("*.md")}
    assert pages <= set(re.findall(r"\]\(docs/([^)]+)\)", "".join(map(text_of, READMES))))


def test_every_result_that_the_benchmarks_page_names_exists() -> None:
    named = [
        word for word in words(text_of("bench/README.md")) if re.match(r"[a-z_*]+\.json", word)
    ]
    assert named
    assert [name for name in named if not any((ROOT / "bench/results").glob(name))] == []


def test_the_index_of_examples_lists_them_all() -> None:
    folder = ROOT / "examples"
    patterns = ("*.py", "unbroken-*/*.py", "slurm/*", "kubernetes/*", "monitoring/*")
    files = {str(file.relative_to(folder)) for name in patterns for file in folder.glob(name)}
    assert files <= set(re.findall(r"\]\(([^)]+)\)", text_of("examples/README.md")))


def test_the_exit_code_of_every_error_is_listed() -> None:
    kinds = [
        kind
        for kind in vars(errors).values()
        if isinstance(kind, type) and issubclass(kind, errors.UnbrokenError)
    ]
    assert {str(kind.exit_code) for kind in kinds} <= {
        cells[0] for cells in rows(text_of("docs/cli.md"))
    }


def test_every_error_on_the_troubleshooting_page_exists() -> None:
    named = {
        word
        for word in words(text_of("docs/troubleshooting.md"))
        if re.fullmatch(r"([A-Z][a-z]+)+", word)
    }
    assert named
    assert not {
        name for name in named if not hasattr(unbroken, name) and not hasattr(builtins, name)
    }


@pytest.mark.parametrize("table", [RUN, LAUNCH], ids=lambda table: table.section)
def test_every_option_is_listed_with_its_default(table: Table) -> None:
    section = (
        text_of("docs/configuration.md")
        .partition(f"## `[{table.section}]`")[2]
        .partition("\n## ")[0]
    )
    listed = {name.strip("`"): default.strip("`") for name, default, _ in list(rows(section))[1:]}
    assert listed == {
        setting.name: "" if setting.default is None else str(setting.default)
        for setting in table.settings
    }


def test_the_example_configuration_is_accepted() -> None:
    (text,) = blocks(text_of("docs/configuration.md"), "toml")
    file = SettingsFile("unbroken.toml", text, tomllib.loads(text))
    found = gather(RUN, {}, file) | gather(LAUNCH, {}, file)
    origins = {name: option.origin for name, option in found.items() if option.is_foreign}
    assert origins == {
        "lose_at_most": "unbroken.toml:2",
        "keep": "unbroken.toml:3",
        "grace_s": "unbroken.toml:6",
    }


# -- format ----------------------------------------------------------------------------------------


def layout() -> list[str]:
    """The folder's paths as the page writes them, with values put in."""
    values = {"lineage": "main", "n": 7, "generation": 3, "step": 30, "node": 0, "nonce": NONCE}

    def put(match: re.Match[str]) -> str:
        name, _, how = match[1].partition(", ")
        value = values[name]
        if how.startswith("first"):
            return str(value)[: int(how.split()[1])]
        return f"{value:0{how.split()[0]}d}" if how else str(value)

    return [
        re.sub(r"<([^>]+)>", put, line)
        for line in blocks(text_of("docs/format.md"))[0].splitlines()
    ]


def test_the_folder_of_the_page_is_that_of_the_code() -> None:
    assert layout() == [
        paths.RUN,
        paths.WRITER,
        paths.log_entry("main", 7),
        paths.journal("main", 3),
        paths.removal_mark("main"),
        paths.manifest(30, 3, NONCE, 0),
        paths.pack(NONCE),
    ]


def stored_records() -> dict[str, tuple[str, ...]]:
    """Every record that a file may hold, from the two that all others hang on."""
    found: dict[str, tuple[str, ...]] = {}
    waiting: list[object] = [
        records.RunFacts,
        records.LogEntry,
        records.Manifest,
        *records.Record.__args__,
    ]
    while waiting:
        kind = waiting.pop()
        waiting += getattr(kind, "__args__", ())
        if (
            isinstance(kind, type)
            and issubclass(kind, msgspec.Struct)
            and kind.__name__ not in found
        ):
            found[kind.__name__] = kind.__struct_fields__
            waiting += inspect.get_annotations(kind, eval_str=True).values()
    return found


def test_the_records_of_the_page_have_exactly_the_fields_of_the_code() -> None:
    named = {
        words(cells[0])[0]: tuple(words(cells[1].partition(" (")[0]))
        for cells in rows(text_of("docs/format.md"))
        if words(cells[0])
    }
    known = stored_records()
    assert {name: fields for name, fields in named.items() if name in known} == known
    assert {name for name in named if name.endswith(("Entry", "Record", "Ref"))} <= known.keys()


def test_the_launch_record_of_the_page_has_exactly_the_fields_of_the_code() -> None:
    section = text_of("docs/format.md").partition("### Entries")[2].partition("\n## ")[0]
    named = {
        words(name)[0]: tuple(words(fields)) for name, fields, _ in rows(section) if words(name)
    }
    notes = (RunNote, LaunchSettings, PreparationNote, StoppedSetUp)
    files = (FileState, Tally, Length, SavedFiles, Kept)
    assert named == {
        kind.__name__: kind.__struct_encode_fields__ for kind in (*get_args(Entry), *notes, *files)
    }


def test_the_types_of_pieces_on_the_page_are_those_of_the_code() -> None:
    page = set(words(text_of("docs/format.md").partition("## Pieces")[2].partition("## Order")[0]))
    known = {
        *flatten.DICTS.values(),
        *flatten.LISTS.values(),
        *flatten.SETS.values(),
        flatten.DEQUE,
        flatten.OBJECT,
        flatten.ALIAS,
    }
    known |= {*scalars._DECODE, *generators.BY_NAME, *tensors.NAMED}
    assert known <= page
    assert {word for word in page if word.startswith("py:")} <= known


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("golden", GOLDENS, ids=lambda path: path.parent.name)
def test_a_reader_written_from_the_page_reads_the_golden_run(golden: Path) -> None:
    folder = Folder(golden)
    assert [(commit["step"], commit["generation"]) for commit in folder.visible()] == [
        (2, 0),
        (3, 1),
    ]
    for commit in folder.visible():
        assert folder.pieces(commit)
        chain, record = list(folder.journal(commit["generation"]))[commit["journal_lines"] - 1]
        assert (chain, record["type"], record["step"]) == (
            commit["journal_head"],
            "root",
            commit["step"],
        )


@pytest.mark.parametrize(
    "pattern", ["run.json", "runs/main/log/*6.json", "manifests/*3-1-*.json", "packs/a7/*.pack"]
)
def test_I3_a_reader_written_from_the_page_finds_a_changed_byte(
    tmp_path: Path, pattern: str
) -> None:
    for file in GOLDEN.rglob("*"):
        if file.is_file():
            copy = tmp_path / file.relative_to(GOLDEN)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(file.read_bytes())
    (changed,) = tmp_path.glob(pattern)
    raw = bytearray(changed.read_bytes())
    raw[-80] ^= 1
    changed.write_bytes(raw)
    with pytest.raises((Broken, ValueError, KeyError)):
        folder = Folder(tmp_path)
        for commit in folder.visible():
            folder.pieces(commit)


def test_the_release_workflow_has_every_area() -> None:
    assert (
        re.findall(r"^ +- (\w+)$", text_of(".github/workflows/long-tests.yml"), re.M) == all_areas()
    )


def test_each_heading_of_the_reference_can_be_imported():
    page = (ROOT / "docs/api.md").read_text()
    names = re.findall(r"^### `(unbroken\.[\w.]+)`", page, re.MULTILINE)
    assert len(names) > 40
    for name in names:
        if not re.search("deepspeed|megatron|torchtitan", name):  # `make test` lacks these
            assert pkgutil.resolve_name(name)
