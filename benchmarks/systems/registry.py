"""The systems under test: requirements, installation, unsupported benchmarks and start-up."""

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module, metadata, util
from typing import Any, Final

OURS: Final = "ours"
FLOORS: Final = ("bare", "bare-batched")

NO_MEMBERS = "it does not know who subscribes"
COUNTS_ONLY = "its pub/sub knows how many subscribe and not who; see redis-set"
NO_NODES = "its clients meet at a broker and form nothing"
NO_DETECTION = "a dict on a socket: nothing that forms or finds anybody"
SAME_MESSAGES = "its messages are those of redis"
ONE_BATCH = "one message does not make a batch; see bare"
ONE_READER = "its reader is a callback, or the same loop; see throughput"

A_SET_STAYS = "nobody removes what a process left in the set, killed or silent; see kill"
NO_PROBES = "a dict on a socket: it finds who is gone by the reset of the connection alone"

_RELEASE = 'io:format("~s", [erlang:system_info(otp_release)]), halt().'
_ASK_VERSION = {
    "redis-server": ("Redis", "--version"),
    "nats-server": ("nats-server", "--version"),
    "erl": ("Erlang/OTP", "-noinput", "-eval", _RELEASE),
}

_MEMBERSHIP_QUESTIONS = {"join", "memberships", "members", "formation", "kill", "stop"}


@dataclass(frozen=True)
class System:
    """One column of the table."""

    name: str
    driver: str
    """`module:class` under `benchmarks.systems`; or empty for Erlang."""

    modules: Sequence[str] = ()
    distributions: Sequence[str] = ()
    programs: Sequence[str] = ()
    server: str = ""
    imports: str = ""
    """The import statement of a program that uses it."""

    get: str = ""
    """How to get what is missing; nothing here installs anything."""

    cannot: Mapping[str, str] = field(default_factory=dict)
    """Question, or `question, case` -> why it is not asked."""

    def missing(self) -> list[str]:
        gone = [name for name in self.modules if util.find_spec(name) is None]
        return gone + [name for name in self.programs if program(name) is None]

    def versions(self) -> dict[str, str]:
        programs = dict(_program_version(name) for name in self.programs if name in _ASK_VERSION)
        return {name: metadata.version(name) for name in self.distributions} | programs


@cache
def _program_version(name: str) -> tuple[str, str]:
    label, *arguments = _ASK_VERSION[name]
    command = [program(name) or name, *arguments]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
    numbers = re.search(r"\d[\d.]*", ran.stdout)
    return label, numbers[0] if numbers else "unknown"


def program(name: str) -> str | None:
    """Where a program is; Debian puts some where a user's PATH does not look."""
    return shutil.which(name, path=os.environ.get("PATH", "") + ":/usr/sbin:/usr/local/sbin")


_OURS: Final[dict[str, Any]] = {
    "distributions": ["pyzmq", "msgpack"],
    "imports": "from crdtpubsub import Node",
}
_REDIS: Final[dict[str, Any]] = {
    "modules": ["redis", "hiredis", "uvloop"],
    "distributions": ["redis", "hiredis", "uvloop"],
    "programs": ["redis-server"],
    "server": "redis-server",
    "get": "pip install redis hiredis uvloop; apt-get install redis-server",
}

SYSTEMS: Final = {
    system.name: system
    for system in (
        System(OURS, "ours:Ours", **_OURS),
        System("ours-secret", "ours:OursWithSecret", **_OURS, cannot={"import": "see ours"}),
        System(
            "bare",
            "bare:Bare",
            distributions=["pyzmq", "msgpack"],
            imports="import zmq, msgpack",
            cannot={"plain-loop": ONE_READER, "formation": NO_DETECTION, "stop": NO_PROBES},
        ),
        System(
            "bare-asyncio",
            "bare:BareAsyncio",
            distributions=["pyzmq", "msgpack"],
            cannot=dict.fromkeys(
                (*_MEMBERSHIP_QUESTIONS, "throughput", "plain-loop", "fan-out", "import"),
                "it is a baseline for latency only; see bare",
            ),
        ),
        System(
            "bare-batched",
            "bare:BareBatched",
            distributions=["pyzmq", "msgpack"],
            cannot={
                "plain-loop": ONE_READER,
                "formation": NO_DETECTION,
                "latency": ONE_BATCH,
                "join": ONE_BATCH,
                "members": "the same dict; see bare",
                "kill": "the same socket; see bare",
                "stop": NO_PROBES,
            },
        ),
        System(
            "pg",
            "",
            programs=["erl", "erlc", "epmd"],
            get="apt-get install erlang-base",
            cannot={"plain-loop": ONE_READER},
        ),
        System(
            "redis",
            "redis:Redis",
            **_REDIS,
            imports="from redis.asyncio import Redis",
            cannot={
                "plain-loop": ONE_READER,
                "join": COUNTS_ONLY,
                "memberships": COUNTS_ONLY,
                "members": COUNTS_ONLY,
                "kill": COUNTS_ONLY,
                "stop": COUNTS_ONLY,
                "formation": NO_NODES,
            },
        ),
        System(
            "redis-set",
            "redis:RedisSet",
            **_REDIS,
            cannot={
                "plain-loop": ONE_READER,
                "throughput": SAME_MESSAGES,
                "latency": SAME_MESSAGES,
                "fan-out": SAME_MESSAGES,
                "formation": NO_NODES,
                "stop": A_SET_STAYS,
            },
        ),
        System(
            "nats",
            "nats:Nats",
            modules=["nats", "uvloop"],
            distributions=["nats-py", "uvloop"],
            programs=["nats-server"],
            server="nats-server",
            imports="from nats import connect",
            get="pip install nats-py uvloop; apt-get install nats-server",
            cannot={
                "plain-loop": ONE_READER,
                **dict.fromkeys(_MEMBERSHIP_QUESTIONS, NO_MEMBERS),
                "formation": NO_NODES,
            },
        ),
        System(
            "zenoh",
            "zenoh:Zenoh",
            modules=["zenoh"],
            distributions=["eclipse-zenoh"],
            imports="from zenoh import open",
            get="pip install eclipse-zenoh",
            cannot={"plain-loop": ONE_READER},
        ),
    )
}


def driver_of(system: str) -> Callable[..., Any]:
    """The class of a system that speaks Python, loaded in the process that needs it."""
    module, _, name = SYSTEMS[system].driver.partition(":")
    made: Callable[..., Any] = getattr(import_module(f"benchmarks.systems.{module}"), name)
    return made
