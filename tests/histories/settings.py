"""What the workload, the plan and the judge have to agree on."""

from typing import Final

HOSTS: Final = tuple(f"h{number}" for number in range(5))
"""Each runs one service at a time. A script has a host of its own."""
UPLINK: Final = "uplink"
"""The other end of a host's connection to the broker. `Brokered` needs it to sort after hosts."""

RESUME_S: Final = 18.0
OUTBOX_BYTES: Final = 2**20
CONFIG: Final = {
    "resume_s": RESUME_S,
    "outbox_bytes_max": OUTBOX_BYTES,
    "outbox_high_water_bytes": OUTBOX_BYTES // 4,
}
"""Lower than the defaults, so that a short and light run reaches these limits."""

RECONNECT_S: Final = 6.0
"""The `resume_s` period "includes a few seconds for reconnecting"."""
SETTLE_S: Final = 12.0
"""A fault has no effects later than this after its end."""
PROPAGATION_S: Final = 1.0
"""A change is visible on other nodes "shortly afterwards"."""
STREAM_TIMEOUT_S: Final = 5.0

# Channels of the default scope. The inbox of each service is a member of the first four.
ALL: Final = "all"
RPC: Final = "rpc"
JOBS: Final = "jobs"
KEYS: Final = "keys"
ONLINE: Final = "online"
ROOMS: Final = ("room0", "room1", "room2")

# Channels of the sharded scope.
NEWS: Final = "sharded.news"
TASKS: Final = {host: f"sharded.tasks.{host}" for host in HOSTS}
"""A queue group for each host, whose service is the only worker."""
SHARDED_ROOMS: Final = ("sharded.room0", "sharded.room1")


def is_sharded(channel: str) -> bool:
    return channel.startswith("sharded.")
