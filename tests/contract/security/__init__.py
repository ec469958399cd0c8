"""Only nodes of the same cluster, secret and version connect, and no stranger can harm them."""
