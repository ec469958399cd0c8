"""Moves bytes between processes and does not know what they mean."""

from crdtpubsub.transport.base import (
    FRAME_BYTES_MAX,
    Connected,
    DialRefused,
    Disconnected,
    Failed,
    FrameIn,
    HandshakeFailed,
    Transport,
    TransportEvent,
    Writable,
    is_endpoint,
)
from crdtpubsub.transport.security import CurveSecurity, Security
from crdtpubsub.transport.zmq import ZmqTransport

__all__ = [
    "FRAME_BYTES_MAX",
    "Connected",
    "CurveSecurity",
    "DialRefused",
    "Disconnected",
    "Failed",
    "FrameIn",
    "HandshakeFailed",
    "Happening",
    "Security",
    "Transport",
    "TransportEvent",
    "Writable",
    "ZmqTransport",
    "is_endpoint",
]

Happening = TransportEvent
"""The name of `TransportEvent` in version 0.1.0."""
