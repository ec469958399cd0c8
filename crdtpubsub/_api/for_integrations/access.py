"""The private parts of nodes and scopes that integrations need.

A `scope` argument is a `Scope`, or a `Node`, which stands for its default scope.
"""

# ruff: noqa: SLF001

from collections import Counter
from collections.abc import Callable
from copy import copy
from sys import maxsize
from typing import Any

from crdtpubsub._api.client import Client
from crdtpubsub._api.hooks.rq import JobFlusher
from crdtpubsub._api.joining import Joining
from crdtpubsub._api.node import Node
from crdtpubsub._api.scope_base import ScopeBase
from crdtpubsub._api.sending import Sending
from crdtpubsub._api.sync import SyncNode, SyncScopeBase
from crdtpubsub._api.types import Member
from crdtpubsub._protocol.trips import ANSWER_TRIPS
from crdtpubsub._runtime.clients.commands import Commands
from crdtpubsub._runtime.clients.gap_mark import GapMark
from crdtpubsub._runtime.clients.inbox import Inbox
from crdtpubsub._runtime.clients.mailbox import ClientOptions, IntegrationOptions, Mailbox
from crdtpubsub._runtime.clients.message import Message
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub.names import NodeId


def asyncio_version(scope: ScopeBase | SyncScopeBase) -> ScopeBase:
    """Return the `Node` or `Scope` that a blocking one wraps; an asyncio one as it is."""
    return scope._base if isinstance(scope, SyncScopeBase) else scope


def blocking_version(node: Node) -> SyncNode:
    """Return a `SyncNode` that wraps this node. `__init__` is skipped: it would create another."""
    return SyncNode.__new__(SyncNode)._twin_of(node)


def open_client(
    scope: ScopeBase,
    id: str | None = None,
    *,
    outlives_drain: bool,
    logs_overflow: bool = True,
    max_addressed: int = maxsize,
    commands: Commands | None = None,
    **options: Any,
) -> Client:
    """Like `client`, with the option `outlives_drain` of `subscribe`.

    Messages that it leaves unread cause no warning: they were for a connection that has ended. Nor
    do those that expire in its queue, which Django's layer reports in its own terms. Without
    `logs_overflow`, the same holds for those that find the queue full.

    With `max_addressed` unread messages, it refuses jobs and confirmed messages to its address. It
    still accepts broadcasts.
    """
    integration = IntegrationOptions(
        reports_unread=False,
        logs_overflow=logs_overflow,
        max_addressed=max_addressed,
        commands=commands,
    )
    return scope._open_client(
        id, ClientOptions(outlives_drain=outlives_drain, integration=integration, **options)
    )


def peek_commands(client: Client, channel: str) -> list[Message]:
    """Return the commands of `channel` that a client has queued since the last call, or earlier.

    They stay in the queue.
    """
    _, mailbox = inside_client(client)
    assert isinstance(mailbox, Mailbox)
    return mailbox.peek_commands(channel)


def set_max_age(client: Client, max_age_s: float) -> None:
    """Change the `max_age_s` of a client, also for its unread messages. `inf` is no limit."""
    _, mailbox = inside_client(client)
    assert isinstance(mailbox, Mailbox)
    mailbox.limit_age(max_age_s)


def counters_of(scope: ScopeBase) -> Counter[str]:
    """Return the counters of a node, to which an integration adds its own."""
    return runtime_of(scope).counters


def gap_of(client: Client) -> GapMark:
    """In `on_gap`, return the cause and the channels of the client's gap."""
    _, mailbox = inside_client(client)
    assert isinstance(mailbox, Mailbox)
    return mailbox.reported_gap


def job_flusher_of(node: Node) -> JobFlusher | None:
    """In a job of the task queue RQ, return the object that makes sends wait until acknowledged.

    Elsewhere return None.
    """
    return node._job_flusher


def may_miss_members(scope: ScopeBase, channel: str) -> bool:
    """Return whether a node that may have members of this channel has not sent its list yet."""
    return runtime_of(scope).lookups.may_miss_members(name_of(scope), channel)


def known_members(scope: ScopeBase, channel: str) -> list[Member]:
    """Return the members that are known so far, except those of hidden nodes. Never waits."""
    return [member for member in scope._views.members_so_far(channel) if not member.down]


def has_client(scope: ScopeBase, channel: str, client: str, *, include_down: bool) -> bool:
    """Return whether a client with this id is in a channel, without listing its members."""
    return scope._views.has_client(channel, client, include_down=include_down)


def nodes_with_unknown_members(scope: ScopeBase) -> list[str]:
    """Return the names of the nodes, hidden or not, that may run and have sent no members."""
    return scope._views.nodes_with_unknown_members()


def possible_owners(scope: ScopeBase, channel: str) -> set[NodeId]:
    """Return the nodes that may have members of a channel. Hidden and unlisted ones count too."""
    return runtime_of(scope).lookups.possible_owners(name_of(scope), channel)


def with_round_trips(scope: ScopeBase, limit_s: float, count: int = ANSWER_TRIPS) -> float:
    """Return `limit_s`, which peers on this host get, plus round trips to the farthest peer."""
    return runtime_of(scope).lookups.with_round_trips(limit_s, count)


async def learn_members(scope: ScopeBase, is_enough: Callable[[], object] | None = None) -> None:
    """Wait for the members of the nodes that answer. A silent one delays only the first call."""
    await scope._learn_members(is_enough)


def without_first_wait[S: ScopeBase](scope: S) -> S:
    """Return another object for a scope, whose joins and reads skip the wait of a new scope.

    This is for callers with their own waits. The application's objects for the scope still wait.
    A node is returned as it is: its joins have no such wait, and `listed_members` reads it.
    """
    if isinstance(scope, Node):
        return scope
    twin = copy(scope)
    twin._new_scopes = twin._without_lasting = frozenset()
    twin._joining = Joining(scope._runtime, scope._scope_name, twin._new_scopes)
    return twin


def listed_members(
    scope: ScopeBase, channel: str, *, include_down: bool = False
) -> tuple[Member, ...]:
    """Like `members`, but never wait for the first lists of a new node or scope."""
    views = scope._views
    return views.members_with_down(channel) if include_down else views.members(channel)


def runtime_of(scope: ScopeBase) -> Runtime:
    """Return the `Runtime` behind a node: its threads, its state and its internal operations."""
    return scope._runtime


def name_of(scope: ScopeBase) -> str:
    """Return the name of a scope, or that of the default scope for a node."""
    return scope._scope_name


def sending_of(scope: ScopeBase) -> Sending:
    """Return the part of a scope that packs and sends messages."""
    return scope._sending


def inside_client(client: Client) -> tuple[Runtime, Inbox]:
    """Return the runtime and the queue of a client."""
    return client._runtime, client._mailbox
