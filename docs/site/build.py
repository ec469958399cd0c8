"""Build the manual's site in build/site with Zensical, or show it with `--serve`.

The pages are written for readers of the repository, so they are first copied to build/docs with the
links that a site needs. Whatever they link to outside docs/ joins the site: the README as the home
page, a source file as a page of code, and a directory as its README or a list of its files.
"""

import argparse
import posixpath
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"
STAGED: Final = ROOT / "build" / "docs"
CODE_OR_LINK: Final = re.compile(
    r"^(?P<fence>`{3,}).*?^(?P=fence)$|\]\((?!\w+:)(?P<target>[^)#\s]+)", re.DOTALL | re.MULTILINE
)
UNLISTED: Final = re.compile(r"(^|/)(\.|__pycache__|__init__|node_modules|package-lock)")
UNSEARCHED: Final = "---\nsearch:\n  exclude: true\n---\n"


def main() -> int:
    """Return Zensical's exit code."""
    cli = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    cli.add_argument("--serve", action="store_true", help="show the site on localhost")
    command = ["serve"] if cli.parse_args().serve else ["build", "--clean", "--strict"]
    stage()
    return subprocess.call([sys.executable, "-m", "zensical", *command], cwd=ROOT)  # noqa: S603


def stage() -> None:
    """Copy docs/ with rewritten links, and add the pages that they lead to."""
    shutil.rmtree(STAGED, ignore_errors=True)
    shutil.copytree(DOCS, STAGED, ignore=shutil.ignore_patterns("*.md", "*.py", "__pycache__"))
    pending = [*DOCS.rglob("*.md")]
    while pending:
        source = pending.pop()
        if (page := STAGED / _uri(source)).exists():
            continue
        text, targets = _rewrite_links(source)
        page.parent.mkdir(parents=True, exist_ok=True)
        page.write_text(text, "utf-8")
        pending += targets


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
            return match[0]  # Zensical reports it
        targets.append(target)
        return "](" + posixpath.relpath(_uri(target), posixpath.dirname(_uri(source)) or ".")

    return CODE_OR_LINK.sub(rewrite, _markdown(source)), targets


def _uri(path: Path) -> str:
    """Return the place of a file or directory among the sources of the site."""
    in_docs = path.is_relative_to(DOCS)
    place = path.relative_to(DOCS if in_docs else ROOT)
    if path.is_dir():
        place /= "files.md"
    elif path == DOCS / "README.md":  # the site's index.md is the project's README
        place = place.with_name("contents.md")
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


if __name__ == "__main__":
    sys.exit(main())
