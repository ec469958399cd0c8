"""`crdtpubsub backup`: copy the lasting channels of a state directory to a file, or back."""

import argparse
from pathlib import Path

from crdtpubsub._runtime.storage.database import FILE_NAME
from crdtpubsub.cli.options import Subparsers, verb_parser
from crdtpubsub.cli.output import notify

# Some builds of Python lack sqlite3, and `--help` imports all commands.
lazy from crdtpubsub._runtime.storage.backup import copy_checked


def add_parser(subparsers: Subparsers) -> None:
    parser = verb_parser(
        subparsers,
        "backup",
        summary="back up or restore the lasting channels of a state directory",
        description="Copy the lasting channels of a state directory to a file. Nodes can keep "
        "running. If the original is missing or damaged, nothing is changed, and the exit code is "
        "1. Saved jobs are neither copied nor restored, so none runs again.",
        examples="backup /var/lib/shop copy.sqlite3\nbackup /var/lib/shop copy.sqlite3 --restore",
    )
    parser.add_argument("directory", type=Path, metavar="DIRECTORY", help="the state directory")
    parser.add_argument("file", type=Path, metavar="FILE", help="the backup")
    parser.add_argument(
        "--restore", action="store_true", help="replace the directory's channels by those of FILE"
    )
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    try:
        if args.restore:
            args.directory.mkdir(mode=0o700, exist_ok=True)
            copy_checked(args.file, args.directory / FILE_NAME)
        else:
            copy_checked(args.directory / FILE_NAME, args.file)
    except OSError as error:
        notify(f"backup: {error}")
        return 1
    return 0
