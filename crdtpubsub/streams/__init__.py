"""Resumable streams: a job appends entries, and any worker reads them from any position."""

from crdtpubsub.streams.api import Streams, SyncStreams, SyncWriter, Writer
from crdtpubsub.streams.types import Entry, StreamError

__all__ = ["Entry", "StreamError", "Streams", "SyncStreams", "SyncWriter", "Writer"]
