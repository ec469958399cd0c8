"""MkDocs hooks that turn pages written for the repository into pages of the site.

Whatever the manual links to outside docs/ joins the site: the README as the home page, a source
file as a page of code, and a directory as its README or a list of its files. A link to
`api.md#crdtpubsub.Node.drain` leads to whichever page of the API has that name.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"
CODE_OR_LINK: Final = re.compile(
    r"^(?P<fence>`{3,}).*?^(?P=fence)$|\]\((?!\w+:)(?P<target>[^)#\s]+)", re.DOTALL | re.MULTILINE
)
API_LINK: Final = re.compile(r"\]\([\w./]*\bapi\.md#(crdtpubsub\.[\w.]+)\)")
NAMED_BLOCK: Final = re.compile(r"^```(\w+) ([\w.]+)$", re.MULTILINE)
UNLISTED: Final = re.compile(r"(^|/)(\.|__pycache__|__init__|node_modules|package-lock)")
UNSEARCHED: Final = "---\nsearch:\n  exclude: true\n---\n"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Rewrite the links of all pages, and add the pages that they lead to."""
    pending = [(DOCS / file.src_uri, file) for file in files.documentation_pages()]
    while pending:
        source, file = pending.pop()
        file.content_string, targets = _rewrite_links(source)
        for target in targets:
            if (uri := _uri(target)) not in files.src_uris:
                added = File.generated(config, uri, content="", inclusion=InclusionLevel.NOT_IN_NAV)
                files.append(added)
                pending.append((target, added))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Let mkdocstrings resolve links to the API, and use a code block's file name as its title."""
    markdown = API_LINK.sub(r"][\1]", markdown)
    return NAMED_BLOCK.sub(r'```\1 title="\2"', markdown)


def _rewrite_links(source: Path) -> tuple[str, list[Path]]:
    """Return the page with its links as the site needs them, and their targets."""
    directory = source if source.is_dir() else source.parent
    targets = []

    def rewrite(match: re.Match[str]) -> str:
        if match["fence"]:
            return match[0]
        target = (directory / match["target"]).resolve()
        if (target / "README.md").exists():
            target /= "README.md"
        if not target.exists():
            return match[0]  # MkDocs reports it
        targets.append(target)
        return "](" + posixpath.relpath(_uri(target), posixpath.dirname(_uri(source)) or ".")

    return CODE_OR_LINK.sub(rewrite, _markdown(source)), targets


def _uri(path: Path) -> str:
    """Return the place of a file or directory among the sources of the site."""
    in_docs = path.is_relative_to(DOCS)
    place = path.relative_to(DOCS if in_docs else ROOT)
    if path.is_dir():
        place /= "files.md"
    elif not in_docs and path.name == "README.md":
        place = place.with_name("index.md")
    elif not in_docs and path.suffix != ".md":
        place = place.with_name(f"{path.name}.md")
    return place.as_posix()


def _markdown(path: Path) -> str:
    """Return the page for a Markdown file, a source file or a directory."""
    if path.suffix == ".md":
        return path.read_text("utf-8")
    heading = f"{UNSEARCHED}# {path.relative_to(ROOT).as_posix()}\n\n".replace("_", r"\_")
    if path.is_dir():
        names = [file.relative_to(path).as_posix() for file in path.rglob("*") if file.is_file()]
        listed = sorted(name for name in names if not UNLISTED.search(name))
        return heading + "".join(f"- [`{name}`]({name})\n" for name in listed)
    language = path.suffix.removeprefix(".") or path.name.lower()
    return f"{heading}````{language}\n{path.read_text('utf-8')}````\n"
