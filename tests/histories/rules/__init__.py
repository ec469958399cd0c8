"""The rules. Each quotes the sentence of the manual that it enforces.

A rule takes a `History`, and yields a time and a description for each violation. It may ask which
of two records came first, but never how far apart they are: timing is judged in the simulator.
"""

from collections.abc import Iterator

Violations = Iterator[tuple[float, str]]
