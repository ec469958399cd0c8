"""`crdtpubsub keygen`: print a new secret for `Node(secret=...)`."""

import argparse
import json
import secrets
import sys
from contextlib import suppress
from io import UnsupportedOperation
from typing import Final

from crdtpubsub._util import system
from crdtpubsub.cli.options import Subparsers, verb_parser
from crdtpubsub.cli.output import notify

SECRET_BYTES: Final = 32


def add_parser(subparsers: Subparsers) -> None:
    parser = verb_parser(
        subparsers,
        "keygen",
        summary="print a new secret for Node(secret=...)",
        description="Print 256 random bits as 64 hexadecimal digits. Give the same secret to every "
        "node of a cluster. Every process that has the secret is fully trusted. If the output is a "
        "file, it gets mode 600, except on Windows.",
        examples="keygen > key",
    )
    parser.add_argument(
        "--json", action="store_true", help="print a JSON object with the field `secret`"
    )
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Print a secret in hexadecimal digits, which no shell, file or URL has to quote."""
    try:
        with suppress(UnsupportedOperation):  # stdout has no descriptor, as in a notebook
            system.restrict_to_owner(sys.stdout.fileno())
    except OSError as error:
        notify(f"keygen: cannot make the output file private: {error.strerror}; use another file")
        return 1
    secret = secrets.token_hex(SECRET_BYTES)
    print(json.dumps({"secret": secret}) if args.json else secret)
    return 0
