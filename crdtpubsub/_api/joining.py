"""Checks and applies the joins and the metadata of the clients of one scope.

A client is given by its `mailbox`, the queue whose `client` is the client's id. Metadata are kept
packed. A member that joined with `visible=False` has none.
"""

from collections.abc import Awaitable, Container
from typing import Final, Literal, NamedTuple

from crdtpubsub._api.readiness import wait_for_new_scope
from crdtpubsub._api.suspending import run_steps, seconds_left, wait_for_members, wait_for_round
from crdtpubsub._api.validation import check_flag, check_timeout, check_wait
from crdtpubsub._crdt.delta import INVISIBLE, USUAL, Traits
from crdtpubsub._protocol.waits.changes import join_seen
from crdtpubsub._protocol.wire.payload import pack, unpack
from crdtpubsub._runtime.clients.inbox import Inbox
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ClosedError, ConfigError, NotSeenError, short_repr
from crdtpubsub.names import NodeId, check_channel, check_group


class JoinOptions(NamedTuple):
    """The checked arguments of `join`."""

    meta: bytes | None = None  # packed
    group: str = ""
    traits: Traits = USUAL  # or `INVISIBLE`
    wait: Literal["all"] | bool | int | None = True
    timeout: float | None = None


_NO_OPTIONS: Final = JoinOptions()
_NO_WAIT: Final = JoinOptions(wait=False)


class Joining:
    """The joins and metadata updates of one scope."""

    def __init__(self, runtime: Runtime, scope: str, new_scopes: Container[str]) -> None:
        self.runtime = runtime
        self.scope = scope
        self.new_scopes = new_scopes  # the joins in these also wait for the members

    @property
    def is_new(self) -> bool:
        return self.scope in self.new_scopes

    def options(
        self,
        meta: object,
        queue: str | None,
        visible: bool,
        wait: Literal["all"] | bool | int | None,
        timeout: float | None,
    ) -> JoinOptions:
        """Check the arguments of `join`, and pack its metadata."""
        if meta is None and queue is None and visible is True and timeout is None:  # nearly always
            if wait is True:
                return _NO_OPTIONS
            if wait is False:
                return _NO_WAIT
        packed = self.membership_meta(meta, visible=visible)
        check_wait(wait)
        group = "" if queue is None else check_group(queue)
        check_timeout(timeout)
        return JoinOptions(packed, group, USUAL if visible else INVISIBLE, wait, timeout)

    def join(self, channel: str, mailbox: Inbox, options: JoinOptions) -> Awaitable[None] | None:
        """Add a client of this node. Return what the caller has to await, if anything."""
        if mailbox.closed:  # a shortcut: an open client saves the call
            check_open(mailbox)
        check_channel(channel)
        waiting: Awaitable[None] | None
        if mailbox.replaces:  # the client was created with `replace=True`
            waiting = self._join_in_place_of_others(channel, mailbox, options)
        else:
            waiting = self._add(channel, mailbox, options)
        if self.scope in self.new_scopes and options.wait:
            return self._finish_first_join(waiting, options.timeout)
        return waiting

    async def _finish_first_join(
        self, waiting: Awaitable[None] | None, timeout_s: float | None
    ) -> None:
        began_at = monotonic()
        if waiting is not None:
            await waiting
        left_s = None if timeout_s is None else seconds_left(began_at + timeout_s)
        if not await wait_for_new_scope(self.runtime, self.scope, left_s):
            missing = self.runtime.readiness.missing(self.scope)
            raise NotSeenError(missing=missing, waited_s=timeout_s)

    def _add(self, channel: str, mailbox: Inbox, options: JoinOptions) -> Awaitable[None] | None:
        runtime = self.runtime
        if options.wait is True and mailbox.traits.has_queue:  # as `subscribe` does
            rows = [(channel, options.meta, options.traits)]
            awaited = runtime.memberships.subscribe(mailbox, rows, options.group, listed=False)
            if awaited is None:
                return None
            return wait_for_round(runtime, awaited, mailbox, options.timeout)
        runtime.memberships.join(channel, mailbox, options.group, options.meta, options.traits)
        if options.wait is True or not options.wait:
            return None
        return self._wait_for_peers_and_round(channel, mailbox, options)

    async def _wait_for_peers_and_round(
        self, channel: str, mailbox: Inbox, options: JoinOptions
    ) -> None:
        """Wait for the peers that `options.wait` asks for, and then as the default `join` does.

        Only a round covers the other peers, such as those that open the scope next. It comes last,
        or it would skip a paused peer that this call awaits, and give the client a needless gap.
        """
        runtime = self.runtime
        began_at = monotonic()
        await self.wait_until_seen(channel, runtime.status.id, mailbox.client, options)
        if mailbox.traits.has_queue:
            left_s = None if options.timeout is None else seconds_left(began_at + options.timeout)
            awaited = runtime.memberships.request_round(channel, mailbox)
            await wait_for_round(runtime, awaited, mailbox, left_s)

    async def _join_in_place_of_others(
        self, channel: str, mailbox: Inbox, options: JoinOptions
    ) -> None:
        """Join a client that replaces the clients with its id on other nodes.

        The join can remove only members that this node knows, so a new node first waits for them.
        """
        runtime = self.runtime
        limit_s = runtime.config.publish_wait_max_s if options.timeout is None else options.timeout
        await wait_for_members(runtime, self.scope, limit_s)
        check_open(mailbox)
        if (waiting := self._add(channel, mailbox, options)) is not None:
            await waiting

    async def wait_until_seen(
        self, channel: str, owner: NodeId, client: str, options: JoinOptions
    ) -> None:
        """Wait until as many peers know a membership as `options.wait` asks for."""
        runtime = self.runtime
        wait = options.wait
        timeout = options.timeout
        if not wait:
            return
        if wait is True and runtime.lookups.lacks_queue(self.scope, channel, owner, client):
            return
        token = runtime.consistency.membership_token(self.scope, channel, owner, client)
        await run_steps(runtime, join_seen(runtime.dispatcher, token, wait, timeout))

    # ---------------------------------------------------------------- metadata

    def membership_meta(self, meta: object, *, visible: bool) -> bytes | None:
        """Check `visible`, and return packed `meta` or None."""
        if visible is True:
            return None if meta is None else self.pack_meta(meta)
        check_flag("visible", visible)
        if meta is not None:
            raise ConfigError("meta cannot be combined with visible=False, which hides the member")
        return None

    def pack_meta(self, meta: object) -> bytes:
        """Pack metadata with the node's codec, within `Config.meta_bytes_max`."""
        return pack(meta, self.runtime.config.meta_bytes_max, "metadata", self.runtime.codec)

    def meta_of(self, channel: str, mailbox: Inbox) -> bytes:
        """Return a member's packed metadata; raise `ConfigError` if the client is no member."""
        self.runtime.status.check_process()
        check_open(mailbox)
        meta = self.runtime.lookups.meta_of(self.scope, check_channel(channel), mailbox.client)
        if meta is None:
            meta = self.runtime.drain.last_meta(channel, mailbox)
        if meta is None:
            raise _not_a_member(mailbox, channel)
        return meta

    def update(self, channel: str, mailbox: Inbox, meta: object) -> None:
        """Replace a member's metadata. None clears it."""
        check_open(mailbox)
        packed = b"" if meta is None else self.pack_meta(meta)
        if not self.runtime.memberships.update(check_channel(channel), mailbox, packed):
            if self._has_left_by_drain(channel, mailbox):
                return
            # The client is no member, or an invisible one. The next call raises the matching error.
            # It returns only if the client has joined since the update failed.
            self._listed_meta_of(channel, mailbox)
            raise _not_a_member(mailbox, channel)

    def _has_left_by_drain(self, channel: str, mailbox: Inbox) -> bool:
        return self.runtime.drain.last_meta(channel, mailbox) is not None

    def _listed_meta_of(self, channel: str, mailbox: Inbox) -> bytes:
        """Like `meta_of`, but also raise `ConfigError` for an invisible member."""
        meta = self.meta_of(channel, mailbox)
        if self.runtime.lookups.is_unlisted(self.scope, channel, mailbox.client):
            raise ConfigError(
                f"client {mailbox.client!r} joined {channel!r} with visible=False, so it has no "
                "metadata; leave the channel, and join it again"
            )
        return meta

    def merge(self, channel: str, mailbox: Inbox, meta: object) -> None:
        """Merge `meta` into the metadata by compare-and-swap, so concurrent merges lose no keys."""
        if not isinstance(meta, dict):
            raise ConfigError(f"meta must be a dict with merge=True, got {short_repr(meta)}")
        # Raise inside another call of the node, as in a signal handler. The update would be
        # postponed there, so this loop could not tell whether the swap has succeeded.
        self.runtime.status.check_can_wait()
        check_open(mailbox)
        check_channel(channel)
        done = False
        while not (done or self._has_left_by_drain(channel, mailbox)):
            old = self._listed_meta_of(channel, mailbox)
            known = unpack(old) if old else {}
            if not isinstance(known, dict):
                raise ConfigError(
                    "merge=True requires the current metadata to be a dict, "
                    f"got {short_repr(known)}"
                )
            # `known` was unpacked without the codec. Convert `meta` to the same plain data.
            merged = known | unpack(self.pack_meta(meta))
            packed = pack(merged, self.runtime.config.meta_bytes_max, "metadata")
            done = self.runtime.memberships.update(channel, mailbox, packed, old)  # if still `old`


def check_open(mailbox: Inbox) -> None:
    """Raise `ClosedError` if the client is closed."""
    mailbox.flush()  # a pending delivery may overflow the queue, which can close it
    if mailbox.closed:
        raise ClosedError(f"client {mailbox.client!r} is closed")


def _not_a_member(mailbox: Inbox, channel: str) -> ConfigError:
    return ConfigError(f"client {mailbox.client!r} is not a member of {channel!r}; join it first")
