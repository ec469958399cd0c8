"""Makes the examples of Hypothesis depend on its seed alone."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from hypothesis.internal.conjecture import providers


@contextmanager
def without_imported_constants() -> Iterator[None]:
    """Hypothesis also draws the literals of whichever modules this process has imported so far."""
    with ExitStack() as stack:
        if hasattr(providers, "_get_local_constants"):
            stack.enter_context(
                patch.object(providers, "_get_local_constants", providers.Constants)
            )
            stack.enter_context(patch.object(providers, "CONSTANTS_CACHE", {}))
        yield
