"""Parsers for the commands: numbers with limits, and help texts that end with examples."""

import argparse
import math
import shutil
import textwrap
from collections.abc import Callable
from copy import copy
from typing import Final, NoReturn

from crdtpubsub.errors import InvalidNameError, hide_credentials, short_repr
from crdtpubsub.names import check_label

type Subparsers = argparse._SubParsersAction[argparse.ArgumentParser]  # noqa: SLF001


EXITS: Final = "exit code: 0 success, 1 failure, 2 usage error, 130 Ctrl-C"


def wrap_help(text: str, indent: int = 0) -> str:
    """Wrap a paragraph to the width of the terminal."""
    # As in argparse, two columns stay free, and a line has at least 11.
    width = max(shutil.get_terminal_size().columns - 2 - indent, 11)
    return textwrap.fill(text, width)


class Parser(argparse.ArgumentParser):
    """A parser that keeps the lines of its examples, and hides passwords and keys in its errors."""

    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:  # noqa: ARG002
        """Wrap the description, and show the examples unchanged."""
        # `formatter` would wrap both, and the raw one wraps neither. So that gets a copy of this
        # parser with a wrapped description.
        wrapped = copy(self)
        wrapped.description = wrap_help(self.description or "")
        wrapped.formatter_class = argparse.RawDescriptionHelpFormatter
        return argparse.ArgumentParser.format_help(wrapped)

    def error(self, message: str) -> NoReturn:
        super().error(hide_credentials(message))


def verb_parser(
    subparsers: Subparsers,
    name: str,
    *,
    summary: str,
    description: str,
    examples: str,
    exits: str = EXITS,
) -> argparse.ArgumentParser:
    """Add a parser for one command, which is also called a *verb*.

    Each line of `examples` is one command line, without the leading `crdtpubsub`.
    """
    lines = "\n".join(f"  crdtpubsub {line}" for line in examples.splitlines())
    parser = subparsers.add_parser(
        name, help=summary, description=description, epilog=f"examples:\n{lines}\n\n{exits}"
    )
    parser.set_defaults(verb=parser)  # so that a command can call `args.verb.error(...)`
    return parser


def valid_name(text: str) -> str:
    """Check a name as the `type=` of an option, so that argparse names the option in the error."""
    try:
        return check_label(text)
    except InvalidNameError as error:
        raise argparse.ArgumentTypeError(f"{error.complaint}, in {short_repr(text)}") from None


def whole(low: int, high: int | None = None) -> Callable[[str], int]:
    """Return an argparse `type=` for an integer from `low` to `high`."""
    between = f"of at least {low:,}" if high is None else f"from {low:,} to {high:,}"

    def read(text: str) -> int:
        try:
            found = int(text)
        except ValueError:
            found = low - 1  # fails the check below
        if found < low or (high is not None and found > high):
            raise argparse.ArgumentTypeError(f"must be an integer {between}, got {text!r}")
        return found

    return read


def number(low: float, high: float | None = None, *, of: str = "") -> Callable[[str], float]:
    """Return an argparse `type=` for a number from `low` to `high`; without `high`, above `low`.

    `of` names the unit in the error, such as "of seconds ".
    """
    between = f"above {low:g}" if high is None else f"from {low:g} to {high:g}"

    def read(text: str) -> float:
        try:
            found = float(text)
        except ValueError:
            found = math.nan  # fails the check below
        fits = low < found < math.inf if high is None else low <= found <= high
        if not fits:
            raise argparse.ArgumentTypeError(f"must be a number {of}{between}, got {text!r}")
        return found

    return read
