"""The rules. Each quotes the sentence that it enforces.

A quote is from guarantees.md or detailed-guarantees.md, or from the page under docs/ that it names.
A rule takes a `History`, and yields a time and a description for each violation.
"""

from collections.abc import Iterator

Violations = Iterator[tuple[float, str]]
