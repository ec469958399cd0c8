"""The multiples of the round trip that waits add to the limit that suits one host.

`RoundTrips` measures the round trip. A wait for a single answer may also add it just once.
"""

from typing import Final

ANSWER_TRIPS: Final = 2
"""An answer needs its own round trip, and one for what is queued or under way ahead of it."""
RESEND_TRIPS: Final = 1
"""A survey repeats its request no sooner than a reply can arrive."""
PULL_TRIPS: Final = 3
"""TCP's slow start spreads the large frame that answers a PULL over several round trips."""
TRANSFER_TRIPS: Final = 6
"""Up to a megabyte arrives while TCP widens its window, or a few answers arrive in a row."""

DIAL_TRIPS: Final = 5
"""The handshakes of TCP, ZMTP and CURVE in one direction take up to this long."""
SIMULATED_DIAL_TRIPS: Final = 4.5
"""Those handshakes take exactly this long if no packet is delayed."""
RECONNECT_TRIPS: Final = DIAL_TRIPS + ANSWER_TRIPS
"""A broken connection is replaced, and carries an answer. A slower peer counts as silent."""
FIRST_CONTACT_TRIPS: Final = 10
"""Two nodes that have never met dial in each direction, and exchange HELLO and WELCOME."""
START_TRIPS: Final = 2 * FIRST_CONTACT_TRIPS + TRANSFER_TRIPS
"""A new node contacts its seed, then the nodes that the seed names, and fetches their members."""

PROBE_TIMEOUT_TRIPS: Final = 3
"""A probe's usual timeout, in average round trips. The margin covers their variation."""
PROBE_PUNCTUAL_TRIPS: Final = 1.5
"""An ack within this many shortest round trips is never late, or distance would look like load."""
WINDOW_MEASUREMENT_TRIPS: Final = 1.5
"""After a send window has halved, the earlier data of all links needs this long to leave."""

BROKER_LOGIN_TRIPS_MAX: Final = 24
"""Distance explains no more of a login's time. The longest one has Sentinels, TLS and passwords."""
BROKER_REJOIN_TRIPS: Final = 3
"""Besides the login, a reconnect takes the last failed attempt, the roll call and handshakes."""
