"""The iterator of `Node.watch_channels`, and its items.

The rule: each item is the difference between two versions of the list of channels: the latest one,
and the one that the earlier items add up to. So neither a slow reader nor a feed that starts again
after an interrupt needs an item of another kind. `_api/watch.py` describes feeds and readers.
"""

from collections.abc import Generator
from dataclasses import dataclass

from crdtpubsub._api.watch import SLICE, BaseWatch, FeedReader
from crdtpubsub._runtime.clients.channel_lists import EMPTY, Version
from crdtpubsub._runtime.clients.watchers import ChannelFeed
from crdtpubsub._runtime.runtime import Runtime


@dataclass(frozen=True, slots=True)
class ChannelChange:
    """The channels that appeared or vanished since the previous item of a `Node.watch_channels`.

    Attributes:
        added: the names that are new in the list of channels, sorted. In the first item, all names.
        removed: the names that are no longer in the list, sorted. None of them is in `added`.
    """

    added: tuple[str, ...]
    removed: tuple[str, ...]


class ChannelReader(FeedReader[Version, Version, ChannelChange]):
    """Builds the net change of the list of channels."""

    def __init__(self, runtime: Runtime, feed: ChannelFeed) -> None:
        super().__init__(runtime, feed)
        self.has_begun = False  # the first item is built
        self._reported = EMPTY

    def _snapshot(self, version: Version) -> Generator[None, None, ChannelChange | None]:
        return self._report(version)

    def _convert(self) -> Generator[None, None, ChannelChange | None]:
        return self._report(self._changes.popleft())

    def _report(self, version: Version) -> Generator[None, None, ChannelChange | None]:
        added, removed = version.changes_since(self._reported)
        if self.has_begun and not added and not removed:
            self._reported = version  # so that the next comparison starts here
            return None
        if len(added) + len(removed) > SLICE:
            yield  # other tasks run between the comparison and the sorting
        change = ChannelChange(tuple(sorted(added)), tuple(sorted(removed)))
        # Last, and without a call: after an earlier interrupt, the next item has this change too.
        self._reported = version
        self.has_begun = True
        return change


class ChannelWatch(BaseWatch[ChannelChange]):
    """An async iterator over the changes of the list of channels. Created by `Node.watch_channels`.

    It can be read in any thread and any event loop. Several tasks can read at the same time: each
    item goes to one of them. A cancelled reader loses nothing. `async with` closes it at the end of
    the block; closing is optional.
    """
