"""Creates envelopes. Each is packed once, for all of its messages."""

from functools import lru_cache
from typing import Final

import msgspec

from crdtpubsub._protocol.wire.messages import ANSWER, DISCARD, REPLY, Envelope
from crdtpubsub.names import NodeId

NO_HEADERS: Final[dict[str, str]] = {}
"""Shared by all messages without headers, so never modify it."""

ENVELOPE_BYTES_MAX: Final = 4096

pack_fields: Final = msgspec.msgpack.Encoder(enc_hook=str.__str__).encode
"""Encode an envelope or a record. The hook gets users' names of a subclass of `str`."""


@lru_cache(maxsize=4096)
def envelope_of(  # noqa: PLR0913, PLR0917  (the fields of an envelope)
    kind: int,
    scope: str = "",
    channel: str = "",
    client: str = "",
    group: str = "",
    exclude: tuple[NodeId, str] | None = None,
    max_age_ms: int = 0,
    is_named: bool = False,
    wants_answer: bool = False,
) -> Envelope:
    """Return the envelope with these fields. A name that does not apply is ''.

    Args:
        kind: the kind of message, such as `MESSAGE` or `REQUEST`.
        scope: the scope of the receivers.
        channel: the channel whose members get the message.
        client: the only client that gets the message.
        group: the queue group of a job or an invitation.
        exclude: the owner and the client id of a member that does not get the message.
        max_age_ms: the age at which the message expires; 0 for no limit.
        is_named: `publish` has named the queue group of this job.
        wants_answer: the job is confirmed.
    """
    items = kind, scope, channel, client, group, exclude, max_age_ms, is_named, wants_answer
    return Envelope(pack_fields(items), *items)


# A response names no receiver, so one envelope serves all responses of a kind. A DISCARD replaces a
# reply that will never come, and an ANSWER reports whether a message was accepted.
REPLY_ENVELOPE: Final = envelope_of(REPLY)
DISCARD_ENVELOPE: Final = envelope_of(DISCARD)
ANSWER_ENVELOPE: Final = envelope_of(ANSWER)
