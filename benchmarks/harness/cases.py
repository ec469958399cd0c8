"""The options of the benchmarks that run named cases on rivals and on other checkouts."""

from argparse import ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Collection
from fnmatch import fnmatchcase
from pathlib import Path

from benchmarks.harness.command import Parser
from benchmarks.harness.question import names_of
from benchmarks.systems.registry import SYSTEMS


def parse_options(module_name: str, cases: Collection[str], systems: Collection[str]) -> Namespace:
    """Return the options; `cases` is a list of the chosen names."""

    def matching(pattern: str) -> list[str]:
        if not (names := [name for name in cases if fnmatchcase(name, pattern)]):
            raise ArgumentTypeError(f"no such case: {pattern}")
        return names

    cli = Parser(module_name)
    cli.add_argument("--cases", nargs="+", type=matching, help=f"globs of {', '.join(cases)}")
    text = f"of {','.join(systems)}; ours always runs"
    cli.add_argument("--only", type=names_of(systems), help=text)
    add_tree_option(cli)
    cli.add_argument("--repeat", type=int, default=3)
    cli.add_argument("--scale", type=float, default=1.0, help="multiplies the number of operations")
    options: Namespace = cli.parse_args()
    options.cases = [*dict.fromkeys(name for names in options.cases or [cases] for name in names)]
    return options


def add_tree_option(cli: ArgumentParser) -> None:
    cli.add_argument(
        "--tree",
        type=_source_tree,
        action="append",
        default=[],
        metavar="NAME=PATH",
        help="another checkout, to run in turn with this one",
    )


def _source_tree(text: str) -> tuple[str, Path]:
    name, _, path = text.partition("=")
    is_taken = name.partition("-")[0] in SYSTEMS
    if is_taken or not path or not Path(path, "crdtpubsub", "__init__.py").is_file():
        raise ArgumentTypeError(f"must be a new name, '=' and the root of a checkout, got {text!r}")
    return name, Path(path).resolve()
