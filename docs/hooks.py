"""MkDocs hooks that add repository files to the site, so that the same relative links work there
and in plain Markdown.
"""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).parents[1]
PAGES = (
    "README.md",
    "README.zh.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "bench/README.md",
    "examples/README.md",
)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the pages outside docs/, the examples and the benchmark results."""
    added = {name: (ROOT / name).read_text() for name in PAGES}
    for path in (*ROOT.glob("examples/*.py"), *ROOT.glob("examples/unbroken-*/*.py")):
        added[str(path.relative_to(ROOT).with_suffix(".md"))] = (
            f"# {path.name}\n\n```python\n{path.read_text()}```\n"
        )
    for path in (
        *ROOT.glob("examples/slurm/*"),
        *ROOT.glob("examples/kubernetes/*"),
        *ROOT.glob("examples/monitoring/*"),
    ):
        added[str(path.relative_to(ROOT))] = path.read_text()
    for path in ROOT.glob("bench/results/*.json"):
        added[f"bench/results/{path.name}"] = path.read_text()
    for name, content in added.items():
        files.append(File.generated(config, name, content=content))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point links at the added files."""
    if page.file.src_uri == "bench/README.md":
        return markdown.replace("](../docs/", "](../")
    if page.file.src_uri == "examples/README.md":
        return markdown.replace("](../docs/", "](../").replace(".py)", ".md)")
    markdown = re.sub(r"\]\((\.\./|docs/)", "](", markdown)
    return re.sub(r"\]\((examples/[\w/-]+)\.py\)", r"](\1.md)", markdown)
