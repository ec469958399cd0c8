"""Finds endpoints of other nodes: in a private directory on this host, and through DNS."""

from crdtpubsub.discovery.local import RUNTIME_DIR, LocalEntry
from crdtpubsub.discovery.names import Names, resolve
from crdtpubsub.discovery.seeds import Seeds, default_secret, is_dns, rendezvous

__all__ = [
    "RUNTIME_DIR",
    "LocalEntry",
    "Names",
    "Seeds",
    "default_secret",
    "is_dns",
    "rendezvous",
    "resolve",
]
