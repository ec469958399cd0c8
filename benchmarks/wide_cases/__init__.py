"""The cases of `benchmarks.wide`, and the clients that run them."""
