"""Fixtures for the tests of the member set."""

from collections.abc import Iterator

import pytest

from crdtpubsub._crdt import admission


@pytest.fixture(autouse=True, scope="module")
def small_bulk_merges() -> Iterator[None]:
    """Use the bulk merge from two joins on, because the histories here are small."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(admission, "BULK_MIN", 2)
        yield
