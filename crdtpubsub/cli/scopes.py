"""The option `--scope` of the commands that take or list channels."""

import argparse
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from crdtpubsub import Node, Scope
from crdtpubsub._api.for_integrations import is_open_on_a_peer, runtime_of
from crdtpubsub._crdt.marks import marks_scope
from crdtpubsub.cli.options import valid_name
from crdtpubsub.cli.session import Session, joined
from crdtpubsub.names import DEFAULT_SCOPE


def add_scope(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--scope", type=valid_name, metavar="NAME",
        help="use the channels of the scope NAME instead of the default scope. A scope is a "
        "separate set of channels, which a program opens with `node.scope(NAME)`",
    )  # fmt: skip


@asynccontextmanager
async def joined_scope(
    session: Session, *, lists_channels: bool = False
) -> AsyncIterator[Node | Scope]:
    """Run a node for the command `verb`, and yield the scope of `--scope`, or else the node.

    A named scope may have millions of members, so the node opens it as a sharded node, which does
    not store them. Only a command that `lists_channels` needs them all, and opens it in full.
    """
    args = session.args
    async with joined(session) as node:
        is_default = args.scope in {None, DEFAULT_SCOPE}
        scope = node if is_default else node.scope(args.scope, sharded=not lists_channels)
        try:
            yield scope
        finally:
            warn_if_unopened(scope, session)


def _open_scopes(scope: Node | Scope) -> set[str]:
    names = set[str]().union(*runtime_of(scope).lookups.scopes_of_peers().values())
    # A sharded node lists each of its scopes under a second, internal name too. Omit those names.
    return names - {marks_scope(name) for name in names}


def _quoted(names: set[str]) -> str:
    return ", ".join(map(repr, sorted(names)[:20]))


def scope_hint(scope: Node | Scope, args: argparse.Namespace) -> str:
    """Return the end of a sentence about an empty result, in case --scope was forgotten."""
    names = {name for name in _open_scopes(scope) if not name.startswith("crdtpubsub.")}
    others = _quoted(names - {DEFAULT_SCOPE})
    if args.scope is not None or not others:
        return ""
    return f" in the default scope; for {others}, add --scope"


def warn_if_unopened(scope: Node | Scope, session: Session) -> None:
    """Name the scopes of the other nodes if none has this one, which is probably misspelt."""
    if isinstance(scope, Node):  # the default scope, which every node has
        return
    if scope.node.draining or is_open_on_a_peer(scope):
        return
    if others := _quoted(_open_scopes(scope)):
        session.warn_once(
            f"no other node has opened the scope {session.args.scope!r}; they have {others}"
        )
