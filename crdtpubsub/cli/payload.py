"""The options of the commands that send a message: DATA or stdin, and headers."""

import argparse
import json
from typing import Final

from crdtpubsub import ConfigError
from crdtpubsub._protocol.wire.limits import PAYLOAD_BYTES_MAX
from crdtpubsub._protocol.wire.payload import check_headers
from crdtpubsub._util import system
from crdtpubsub.cli import stdin

JSON_GROWTH: Final = 6
"""JSON may be this many times as long as its packed value: an escape takes six bytes for one."""


def add_data(parser: argparse.ArgumentParser) -> None:
    """Add DATA, --parse and --header."""
    parser.add_argument(
        "data",
        metavar="DATA",
        nargs="?",
        help="the message. If DATA is omitted or is '-', all of stdin is sent as one message",
    )
    parser.add_argument(
        "--parse",
        action="store_true",
        help="parse DATA as JSON, and send the resulting value instead of the text",
    )
    parser.add_argument(
        "--header", action="append", default=[], metavar="KEY=VALUE", type=header,
        help="a header to send with the message; can be repeated",
    )  # fmt: skip


def input_bytes_max(args: argparse.Namespace) -> int:
    """Return how much of stdin to read for one message."""
    return JSON_GROWTH * PAYLOAD_BYTES_MAX if args.parse else PAYLOAD_BYTES_MAX


async def read_message(args: argparse.Namespace) -> object:
    """Return the data to send, from DATA or from stdin."""
    if args.data in (None, "-"):
        # Only a terminal shows this prompt. `END_OF_INPUT` names the key, such as Ctrl-D.
        stdin.invite(f"type the message; {system.END_OF_INPUT} on a line of its own ends it")
        read: str | bytes = await stdin.whole(input_bytes_max(args))
    else:
        read = args.data
    return payload(read, parse=args.parse)


def payload(read: str | bytes, *, parse: bool) -> object:
    """Return the input as str if it is UTF-8, else as bytes; with `parse`, its value as JSON.

    Raises:
        ConfigError: `read` is not valid JSON.
    """
    if not parse:
        try:
            return read.decode() if isinstance(read, bytes) else read
        except UnicodeDecodeError:
            return read
    try:
        parsed: object = json.loads(read)
    except UnicodeDecodeError:
        raise ConfigError("--parse needs JSON, got data that is not UTF-8") from None
    except json.JSONDecodeError as error:
        where = f"line {error.lineno}, column {error.colno}"
        if "\n" not in error.doc.rstrip():
            where = f"column {error.colno}"
        raise ConfigError(f"--parse needs JSON: {error.msg}, {where}") from None
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"--parse cannot read this JSON: {error}") from None
    return parsed


def header(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not equals or not key:
        raise argparse.ArgumentTypeError(f"must be KEY=VALUE, got {text!r}")
    try:
        check_headers({key: value})
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return key, value
