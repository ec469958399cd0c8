"""Finds endpoints of other nodes: in a private directory on this host, and through DNS."""

from crdtpubsub.discovery.local import RUNTIME_DIR, Rendezvous, other_clusters
from crdtpubsub.discovery.names import Names, resolve
from crdtpubsub.discovery.seeds import Seeds, is_dns

__all__ = ["RUNTIME_DIR", "Names", "Rendezvous", "Seeds", "is_dns", "other_clusters", "resolve"]
