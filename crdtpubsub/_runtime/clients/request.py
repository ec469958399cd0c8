"""A received request, and the message that delivers it."""

from collections.abc import Callable, Mapping
from traceback import walk_tb
from typing import Final, Protocol, Self
from weakref import ref

from msgspec import Struct

from crdtpubsub._protocol.wire.payload import ObjectHook
from crdtpubsub._runtime.clients.message import CodedMessage, Message, Replied
from crdtpubsub._util.pickles import pickled_by_name
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ConfigError
from crdtpubsub.names import NodeId

_ELSEWHERE: Final = "another process received this request; reply there"


class Replier(Protocol):
    """Sends the answers. `Replies` in `_runtime/operations/replies.py` implements it."""

    def reply(
        self, request: OpenRequest, data: object, headers: Mapping[str, str] | None
    ) -> Replied: ...

    def fail(self, request: OpenRequest, text: object) -> Replied: ...

    def on_finished_late(self, request: OpenRequest) -> None:
        """Notify the sender, which has timed out, that the client is free again."""


@pickled_by_name
class OpenRequest(Struct, eq=False):
    """A received request. Copies of its message share this object, so only one can reply.

    A pickled copy cannot reply, because it may be in another process.
    """

    id: int
    scope: str
    sender: NodeId
    until: float  # the sender waits until then, on this host's monotonic clock
    replier: Replier | None  # None in a pickled copy
    # A client has taken the request from its queue. If it gets no reply, the sender must not ask
    # another member, because the work may have been done.
    read: bool = False
    replied: bool = False
    message: ref[RequestMessage] | None = None  # the original message, while a reply is owed

    def __deepcopy__(self, _memo: object) -> Self:
        return self

    def __reduce__(self) -> tuple[object, ...]:
        # The copy has `until=0.0` and `replier=None`: it wants no reply, and cannot send one.
        return OpenRequest, (self.id, self.scope, self.sender, 0.0, None)

    def on_reader_moved_on(self) -> None:
        """Note that the loop that got this request has finished with it. Takes no lock.

        Before the timeout, that proves nothing: the loop may have passed the request to a task.
        """
        is_open = self.message is not None
        if is_open and monotonic() >= self.until and self.replier is not None:
            self.replier.on_finished_late(self)

    @property
    def wants_reply(self) -> bool:
        return not self.replied and monotonic() < self.until


@pickled_by_name
class RequestMessage(CodedMessage):
    """The message that delivers a request.

    If it is garbage-collected without a reply, nobody can answer any more. The node then *discards*
    the request: it notifies the sender, which need not wait for its timeout.
    """

    __slots__ = ("__weakref__", "_original", "request")

    def __init__(
        self,
        object_hook: ObjectHook | None,
        channel: str,
        payload: bytes,
        sender: NodeId,
        headers: Mapping[str, str],
        request: OpenRequest,
    ) -> None:
        Message.__init__(self, channel, payload, sender, headers)
        self._object_hook = object_hook
        self.request = request
        # `request.message` is still None for the original message. A copy keeps the original alive,
        # or the request would be discarded although the copy can still reply.
        self._original = None if request.message is None else request.message()

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        _, arguments = super().__reduce__()
        return RequestMessage, (*arguments, self.request)

    @property
    def wants_reply(self) -> bool:
        return self.request.wants_reply

    def reply(self, data: object, *, headers: Mapping[str, str] | None = None) -> Replied:
        if self.request.replier is None:
            raise ConfigError(_ELSEWHERE)
        return self.request.replier.reply(self.request, data, headers)

    def fail(self, text: str | BaseException) -> Replied:
        if self.request.replier is None:
            raise ConfigError(_ELSEWHERE)
        return self.request.replier.fail(self.request, text)


def requests_held_by(error: BaseException) -> list[OpenRequest]:
    """Return the requests that the tracebacks of `error` keep alive.

    The search covers the local variables of each frame, and the items of local lists and tuples.
    """
    errors = [error]
    values: list[object] = []
    for each in errors:  # the list grows by the causes, contexts and group members that are found
        inner = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        for other in (each.__cause__, each.__context__, *inner):
            if other is not None and not any(other is known for known in errors):
                errors.append(other)
        for frame, _ in walk_tb(each.__traceback__):
            for value in [*frame.f_locals.values()]:
                if type(value) is list or type(value) is tuple:
                    values.extend(value)
                else:
                    values.append(value)
    return [value.request for value in values if type(value) is RequestMessage]
