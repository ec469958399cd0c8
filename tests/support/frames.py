"""Encodes frames from the objects that the decoder returns."""

from crdtpubsub._protocol.wire.header import pack_ends, pack_header
from crdtpubsub._protocol.wire.messages import Header


def header_bytes(header: Header) -> bytes:
    ends = pack_ends(header.cluster, header.sender, header.to)
    return pack_header(
        ends, header.flags, header.link, header.seq, header.published, header.sent_cs
    )
