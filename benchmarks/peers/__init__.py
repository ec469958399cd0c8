"""Benchmarks that compare crdtpubsub with its alternatives: see `__main__.py`."""
