"""Drops the unread messages of a layer's scope, in this process or in all.

Each process that uses the scope has a client with the id `FLUSH_CLIENT`, whose requests a thread
answers. It is in no channel: a flush asks every peer, and so needs to know no members.
"""

import asyncio
from contextlib import suppress
from typing import Final
from weakref import WeakValueDictionary

from crdtpubsub import (
    Address,
    Client,
    ClosedError,
    ConfigError,
    CrdtPubSubError,
    Message,
    Peer,
    Scope,
    UnreachableError,
)
from crdtpubsub._api.for_integrations import (
    RECONNECT_TRIPS,
    discard_waiting_jobs,
    log_fields,
    may_be_running,
    may_reconnect,
    open_client,
    purge_saved_jobs,
    with_round_trips,
)
from crdtpubsub._util.concurrency.native import thread
from crdtpubsub._util.concurrency.threads import run
from crdtpubsub.django.addressing import READERS
from crdtpubsub.django.inboxes import Inboxes
from crdtpubsub.django.isolation import log

FLUSH_CLIENT: Final = "flush"
FLUSH_S: Final = 5.0
"""The longest wait for a process on this host. Then the request expires, so that a process which
resumes keeps its newer messages."""

_all_inboxes: Final = WeakValueDictionary[int, Inboxes]()
"""Those of all layers in this process. Several layers can share a scope."""


def serve_flushes(scope: Scope, inboxes: Inboxes) -> None:
    """Let a flush of any process empty these inboxes, until the scope is closed."""
    _all_inboxes[id(inboxes)] = inboxes
    try:
        client = open_client(scope, FLUSH_CLIENT, outlives_drain=True, overflow="drop_newest")
    except ConfigError:  # the id is in use, so another layer serves this scope
        return
    with suppress(RuntimeError):  # the process is exiting
        thread(lambda: _answer(scope, client), f"crdtpubsub-{scope.node.name}-flush").start()


def _answer(scope: Scope, client: Client) -> None:
    with suppress(ClosedError):
        while True:
            request = run(client.get())
            assert isinstance(request, Message)
            try:
                purge_saved_jobs(scope, READERS)
                empty_this_process(scope)
            except CrdtPubSubError as error:
                request.fail(error)
            else:
                request.reply(None)


def empty_this_process(scope: Scope) -> None:
    """Drop the messages in the inboxes, and those that wait for a worker."""
    discard_waiting_jobs(scope, READERS)
    for reference in _all_inboxes.valuerefs():  # a copy, because other threads add layers
        inboxes = reference()
        if inboxes and inboxes.scope.node is scope.node and inboxes.scope.name == scope.name:
            inboxes.empty()


async def empty_all_processes(scope: Scope) -> None:
    """Return when every process has dropped its messages; warn of those that do not confirm."""
    peers = [peer for peer in scope.node.peers() if may_be_running(scope, peer.node)]
    # The second round drops the messages for workers that have moved during the first.
    for _ in range(2):
        purge_saved_jobs(scope, READERS)
        empty_this_process(scope)
        answers = await asyncio.gather(*[_ask(scope, peer) for peer in peers])
        peers = [peer for peer, has_flushed in zip(peers, answers, strict=True) if has_flushed]


async def _ask(scope: Scope, peer: Peer) -> bool:
    timeout_s = with_round_trips(scope, FLUSH_S, RECONNECT_TRIPS)
    try:
        await scope.request(Address(peer.node, FLUSH_CLIENT), None, timeout=timeout_s)
    except (CrdtPubSubError, TimeoutError) as error:
        # A process that does not use this scope refuses the request.
        is_refused = isinstance(error, UnreachableError) and not may_reconnect(scope, peer.node)
        if not is_refused and may_be_running(scope, peer.node):
            log.warning(
                "flush may have left messages in %s: %s",
                peer.name,
                error,
                extra=log_fields("flush_unconfirmed", scope.node.name),
            )
        return False
    return True
