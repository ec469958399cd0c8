"""Limits of the wire format. Senders must respect them; decoders enforce them."""

from __future__ import annotations

from struct import Struct
from typing import Final

U32_MAX: Final = 2**32 - 1
U64_MAX: Final = 2**64 - 1
SEQ_MAX: Final = 2**62
SENT_CS_MAX: Final = 2**24 - 1
PAYLOAD_BYTES_MAX: Final = 16 * 1024 * 1024
RECORD_BYTES_MAX: Final = PAYLOAD_BYTES_MAX + 1024 * 1024
"""The longest payload plus the longest headers and names. Such a record travels in chunks."""

FRAME_BYTES_MAX: Final = 1024 * 1024
"""Bounds the memory that any sender can claim with one frame. Nodes send far shorter frames."""

RECORDS_MAX: Final = 65_536
META_BYTES_MAX: Final = 4096
HEADERS_MAX: Final = 64
HEADER_TEXT_BYTES_MAX: Final = 4096
KEY_BYTES_MAX: Final = 1024
ENDPOINT_BYTES_MAX: Final = 255
SCOPES_MAX: Final = 64
RELAYS_MAX: Final = 16
"""Most nodes that relay one indirect probe. Nodes in a chain of 18 still see each other."""

WELCOME_MARKS_MAX: Final = 64
"""A node that knows queue groups in more channels names none in its WELCOME."""

PAIR: Final = Struct(">QQ")
"""Two u64s."""

ANSWERS_MAX: Final = 8192
"""Answers remembered per publisher: twice the number that a publisher may have outstanding."""

STATS_NUMBERS_MAX: Final = 512
STATS_ROWS_MAX: Final = 32
"""The most counters or gauges, and the most peers or channels, in a `StatsReply`."""

STARTED_MS_MAX: Final = 2**43
"""A Unix time in the year 2248. A later start time might not be printable as a date."""

CHUNK: Final = 4096
"""Longest msgpack array inside a record.

msgpack allocates an array as soon as it reads the length, and arrays nest 1024 deep, so 5 kB of
input can allocate 1024 times this limit. The limit is therefore low, and longer lists are split
into arrays of this size (a multiple of 4, because an extra has four items). The worst case is 1024
* 4096 * 8 bytes = 34 MB during one call.
"""
