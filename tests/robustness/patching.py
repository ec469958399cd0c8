"""The two moments at which a program applies gevent's patches."""

PATCHED_FIRST = "from gevent import monkey; monkey.patch_all()\n"
PATCHED_LATE = "import crdtpubsub\nfrom gevent import monkey; monkey.patch_all()\n"
"""As a server does that loads the application before it starts its workers."""
