"""A scope opened with `sharded=True`: calls that need members of other nodes ask for them first.

To *follow* a channel is to ask the nodes that own its members for their lists, and for the changes
to them. A follow expires after a minute, unless a call renews it.
"""

from functools import partial

from crdtpubsub._api.channel_watch import ChannelWatch
from crdtpubsub._api.client import Client
from crdtpubsub._api.joining import JoinOptions
from crdtpubsub._api.requests import INVITE_S
from crdtpubsub._api.scope import Scope
from crdtpubsub._api.suspending import seconds_left, wait_for_nodes
from crdtpubsub._api.types import Member
from crdtpubsub._api.validation import (
    check_flag,
    check_member_count,
    check_prefix,
    check_timeout,
)
from crdtpubsub._api.watch import Watch, WatchReader
from crdtpubsub._protocol.waits.members import LIST, OWNERS_LIST, MemberWait
from crdtpubsub._runtime.clients.mailbox import ClientOptions
from crdtpubsub._runtime.operations.views import Views
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ConfigError, UnreachableError
from crdtpubsub.names import NodeId, check_channel
lazy from crdtpubsub._api.node import Node


class ShardedScope(Scope):
    """A scope that stores only the memberships of this node's clients."""

    def __init__(self, node: Node, name: str, views: Views[Member]) -> None:
        super().__init__(node, name, views)
        # With a `shard`, publishing first learns the queue groups or members that it needs.
        self._sending.waiting.shard = self._runtime.scopes.shard(name)

    async def _follow(
        self, channel: str, timeout_s: float | None = None, owner: NodeId | None = None
    ) -> None:
        """Follow `channel` for a minute, and wait for the members of all owners, or of one.

        Raises:
            TimeoutError: an owner did not answer.
        """
        runtime = self._runtime
        rule = LIST if owner is None else OWNERS_LIST  # the complete list, or that of one owner
        wait = MemberWait(
            runtime.dispatcher, rule, self._scope_name, check_channel(channel), owner=owner
        )
        if names := await wait_for_nodes(runtime, wait, timeout_s):  # they have not answered
            # A signal handler may not have waited at all. It gets `WouldBlockError` instead.
            runtime.status.check_can_wait()
            raise TimeoutError(
                f"the members of {channel!r} are incomplete after {timeout_s} s: "
                f"no answer from {', '.join(names[:8])}"
            )

    def channels(self, prefix: str = "") -> tuple[str, ...]:
        """Raise: this node does not know the channels of others."""
        check_prefix(prefix)
        raise self._no_list_error(prefix)

    def watch_channels(self, prefix: str = "") -> ChannelWatch:
        """Raise, as `channels` does."""
        check_prefix(prefix)
        raise self._no_list_error(prefix)

    def _no_list_error(self, prefix: str) -> ConfigError:
        return ConfigError(
            f"scope {self._scope_name!r} is sharded, so it has no list of all channels: use "
            f"local_channels({prefix!r}), or a node that has opened the scope without sharded=True"
        )

    def _new_watch(self, reader: WatchReader) -> Watch:
        """Return a watch that follows its channel before each snapshot, and while it is open."""
        if (channel := reader.feed.channel) is None:
            raise ConfigError(
                f"channel is required because scope {self._scope_name!r} is sharded: this node "
                "does not know the channels of other nodes"
            )
        return Watch(reader, partial(self._follow, channel))

    async def wait_for(
        self, channel: str, count: int = 1, *, timeout: float | None = None
    ) -> tuple[Member, ...]:
        """See `Node.wait_for`; the channel is followed meanwhile, and for a minute more."""
        check_timeout(timeout)
        check_member_count(count)
        began_at = monotonic()
        await self._follow(channel, timeout)
        if timeout is not None:
            timeout = seconds_left(began_at + timeout)
        return await super().wait_for(channel, count, timeout=timeout)

    async def _invite(self, member: Member, options: JoinOptions) -> float | None:
        """Ask another node to add its client to a channel; return what is left of the timeout.

        The call waits until the new membership arrives here. That node sends it only to followers,
        so follow the channel there first.
        """
        timeout_s = INVITE_S if options.timeout is None else options.timeout
        until = monotonic() + timeout_s
        try:
            await self._follow(member.channel, timeout_s, member.node)
        except TimeoutError as error:
            raise UnreachableError(f"{error}; nothing was changed") from None
        left_s = await super()._invite(member, options._replace(timeout=seconds_left(until)))
        return None if options.timeout is None else left_s

    def _open_client(self, id: str | None, options: ClientOptions) -> Client:
        """Create a client, but reject `replace=True`."""
        check_flag("replace", options.replace)
        if options.replace:
            raise ConfigError(
                f"replace must be False because scope {self._scope_name!r} is sharded: this node "
                "does not know the clients of other nodes"
            )
        return super()._open_client(id, options)
