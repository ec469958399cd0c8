"""The records of a run. Each process appends its own to a file of JSON lines.

All processes share one monotonic clock. The judge uses only the order of its times.
A process has a name such as `h2-7`, or `script3-0`.
"""

import json
import os
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

DRIVER: Final = "driver"
"""The process that injects the faults, and runs the proxies."""


@dataclass(kw_only=True)
class Record:
    at: float = field(default_factory=time.monotonic)


Records = dict[str, list[Record]]
"""By the name of the process."""

# ---------------------------------------------------------------- the driver


@dataclass
class RunBegan(Record):
    transport: str
    seed: int
    seed_hosts: list[str]


@dataclass
class Fault(Record):
    """It lasted from `since` to `at`."""

    name: str
    since: float
    process: str = ""
    ways: list[list[str]] = field(default_factory=list)
    """The directions that it blocked, as pairs of hosts."""


@dataclass
class Crashed(Record):
    """A process wrote to stderr, failed, or did not exit."""

    process: str
    text: str


@dataclass
class RoundEnded(Record):
    """No fault is active, the services send nothing, and all messages have had time to arrive."""


# ---------------------------------------------------------------- the life of a process


@dataclass
class Started(Record):
    since: float
    node_id: str
    host: str
    is_asyncio: bool = True


@dataclass
class Closing(Record):
    """The process is about to call `close` or `drain`, or to get a `SIGTERM`."""

    by_signal: bool = False
    pipe_writes: int = 0
    jobs_adopted: int = 0


@dataclass
class Logged(Record):
    level: int
    text: str
    name: str = ""
    """The `crdtpubsub_kind` of the log record."""


@dataclass
class Event(Record):
    """An item of `node.events()`. `node_id` is the peer that it is about, if any.

    The record is written when the item is read, so the event itself may be older.
    """

    name: str
    node_id: str


# ---------------------------------------------------------------- calls and messages


@dataclass
class Called(Record):
    """The process and `number` identify the call, and its message."""

    number: int
    operation: str
    """`broadcast`, `job`, `send`, `request`, `flush`, `drain` or `close`."""
    target: str = ""
    """A channel, or the node id of one receiver."""
    wait_s: float | None = None
    """`confirm`, or the `timeout` of a request."""
    key: int | None = None
    names_group: bool = False
    """Whether a job was published with `queue=`."""


@dataclass
class Returned(Record):
    number: int
    error: str = ""
    """The name of the exception, or `cancelled`."""
    text: str = ""
    owners: dict[str, str] = field(default_factory=dict)
    held: list[str] = field(default_factory=list)
    has_members: bool = True
    """False if the receipt counts none. It may still name the nodes whose members are unknown."""
    is_kept: bool = False
    """Whether the receipt says that the queue group has a job, with or without a worker."""
    reply: list[Any] | None = None
    """The process and the number of the request that the reply answers."""


@dataclass
class Subscribed(Record):
    """`subscribe` has returned."""

    subscription: int
    channels: list[str]


@dataclass
class JoiningGroup(Record):
    """The client of a subscription is about to join a queue group. Jobs may arrive from now on."""

    subscription: int
    channel: str


@dataclass
class JoinedGroup(Record):
    """That `join` has returned."""

    subscription: int
    channel: str


@dataclass
class Unsubscribing(Record):
    subscription: int


@dataclass
class Received(Record):
    subscription: int
    origin: str
    number: int
    is_intact: bool = True
    redelivered: bool = False
    takes_time: bool = False
    """Whether this run of a job is interrupted unless a `Finished` follows."""


@dataclass
class Finished(Record):
    """The worker has done the job that it received last, and is about to read again."""

    subscription: int


@dataclass
class GapSignalled(Record):
    subscription: int


# ---------------------------------------------------------------- membership


@dataclass
class UserChanged(Record):
    """A client joined or updated `ONLINE`, with a growing `meta`. None means that it left."""

    user: str
    meta: int | None


@dataclass
class Watched(Record):
    """An item of the watch of `ONLINE`. A snapshot has its members in `joined`."""

    is_snapshot: bool
    joined: dict[str, int]
    updated: dict[str, int] = field(default_factory=dict)
    left: list[str] = field(default_factory=list)


@dataclass
class View(Record):
    """What a service lists while the driver waits for the end of a round."""

    online: dict[str, int]
    sharded_members: list[str]
    leads: bool


# ---------------------------------------------------------------- streams


@dataclass
class StreamEnding(Record):
    """The writer is about to leave its block: normally, or with an exception if it `fails`.

    The data of each entry is the name of its stream and its index.
    """

    stream: str
    entries: int
    fails: bool = False


@dataclass
class ReadBegan(Record):
    read: int
    stream: str
    first_index: int
    """The index of the entry after the cursor."""


@dataclass
class EntryRead(Record):
    read: int
    stream: str
    index: int


@dataclass
class ReadEnded(Record):
    read: int
    reason: str
    """`finished`, `abandoned` by the reader, or the reason of the `StreamError`."""


# ---------------------------------------------------------------- files

_TYPES: Final = {kind.__name__: kind for kind in Record.__subclasses__()}


class Journal:
    """Writes each record at once, from any thread, so that a killed process loses none."""

    def __init__(self, directory: Path, process: str) -> None:
        path = directory / f"{process}.jsonl"
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def add(self, record: Record) -> None:
        line = json.dumps({"kind": type(record).__name__, **asdict(record)})
        os.write(self._file, f"{line}\n".encode())

    def close(self) -> None:
        os.close(self._file)


def load(directory: Path) -> Records:
    """Read all journals. The last line of a running process may be incomplete, and is skipped."""
    return {
        path.stem: [_parse(line) for line in path.read_text().split("\n")[:-1]]
        for path in sorted(directory.glob("*.jsonl"))
    }


def _parse(line: str) -> Record:
    fields = json.loads(line)
    return _TYPES[fields.pop("kind")](**fields)
