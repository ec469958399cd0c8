"""Finds other processes, and moves bytes to them: by ZeroMQ, through pipes or over a broker."""

from crdtpubsub._transport.base import (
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
from crdtpubsub._transport.security import CurveSecurity, Security
from crdtpubsub._transport.zmq import ZmqTransport

__all__ = [
    "FRAME_BYTES_MAX",
    "Connected",
    "CurveSecurity",
    "DialRefused",
    "Disconnected",
    "Failed",
    "FrameIn",
    "HandshakeFailed",
    "Security",
    "Transport",
    "TransportEvent",
    "Writable",
    "ZmqTransport",
    "is_endpoint",
]
