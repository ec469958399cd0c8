"""Only nodes of the same cluster and secret are heard, and none can harm its peers."""
