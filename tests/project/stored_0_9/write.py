"""Wrote the files of this directory, with release 0.9.0. Never replace them: users keep such data.

`pickles.json` has each pickle, and the public attributes of its value as that release read them.
"""

import asyncio
import json
import pickle
import sys
from base64 import b64encode
from collections.abc import Mapping
from dataclasses import fields, is_dataclass, replace
from enum import Enum
from pathlib import Path
from uuid import UUID

import crdtpubsub
from crdtpubsub import ChannelMap, Codec, Node, SyncNode, asgi, coordination, sim, streams

HERE = Path(__file__).parent
LOOPBACK = "tcp://127.0.0.1:*"
HEADERS = {"trace": "t-1", "baggage": ",".join(f"key{n}=value" for n in range(60))}
LASTING = [f"{'room' * 50}-{number:03}" for number in range(150)]  # enough for a compaction
CLASSES = {
    name: value
    for module in (crdtpubsub, asgi, coordination, sim, streams)
    for name in module.__all__
    if isinstance(value := getattr(module, name), type)
}


def describe(value):
    """Return what a program can read from `value`, as JSON data."""
    if isinstance(value, Mapping):
        return {"class": type(value).__name__, "items": [*map(describe, value.items())]}
    if isinstance(value, (list, tuple)):
        return {"class": type(value).__name__, "items": [*map(describe, value)]}
    if isinstance(value, Enum) or not type(value).__module__.startswith("crdtpubsub"):
        return repr(value)
    if isinstance(value, (bytes, ChannelMap)):
        return repr(value if isinstance(value, bytes) else value.to_bytes())
    found = {name: getattr(value, name, len) for name in dir(value) if not name.startswith("_")}
    public = {k: v for k, v in found.items() if k not in ("age_s", "request") and not callable(v)}
    if isinstance(value, (Exception, crdtpubsub.Token, crdtpubsub.Address)):
        public = {"str": str(value), **public}
        public.pop("writes", None)  # a token's string has them
    names = [cls.__name__ for cls in type(value).__mro__ if cls.__name__ in CLASSES]
    return {"class": names[0], **{name: describe(each) for name, each in public.items()}}


async def values_of_nodes(codec, data):
    async with (
        Node(LOOPBACK, name="a", codec=codec) as a,
        Node(LOOPBACK, name="b", seeds=[a.endpoint], codec=codec) as b,
    ):
        ann, bob, worker = a.client("ann"), a.client("bob"), a.client("worker")
        watch = b.watch("room")
        await anext(watch)
        await ann.join("room", meta=data)
        found = {"change": await anext(watch)}
        await ann.update("room", meta=[data])
        await bob.join("room")
        await worker.join("room", queue="workers")
        found["members"] = await b.wait_for("room", 3, timeout=60)
        found["snapshot"] = await anext(b.watch("room"))
        found["receipt"] = await b.publish("room", data, headers=HEADERS, confirm=60)
        found["message"] = await ann.get()
        found["unconfirmed receipt"] = await b.send(ann.address, data)
        found["direct message"] = await ann.get()
        asking = asyncio.create_task(b.request(ann.address, data, headers=HEADERS, timeout=60))
        found["request"] = await ann.get()
        await found["request"].reply({"crdtpubsub.error": data}, headers=HEADERS)
        found["reply"] = await asking
        asking = asyncio.create_task(b.request(ann.address, data, timeout=60))
        await (await ann.get()).fail(ValueError("no such user"))
        (found["failure"],) = await asyncio.gather(asking, return_exceptions=True)
        found["stats"] = b.stats()
        found["peer"] = replace(b.peers()[0], host="host-1")
        await a.del_channel("room")
        return {**found, "exit": await ann.get(), "address": ann.address, "token": a.token()}


def other_values():
    presence = asgi.Presence("ann", {"name": "Ann"}, visible=False, expires_at=4e9)
    details = {"node-1": ("a", "why")}
    errors = [
        crdtpubsub.BindError(endpoint="tcp://127.0.0.1:1", reason="in use", advice="stop it"),
        crdtpubsub.DrainError(publications={"node-1": ("a", 2)}, waited_s=1.0),
        crdtpubsub.InvalidNameError(kind="channel", text="", complaint="it is empty"),
        crdtpubsub.NotSeenError(missing=details, waited_s=1.0),
        crdtpubsub.PayloadTooLargeError(what="data", size_bytes=2, limit_bytes=1),
        crdtpubsub.RemoteError(who="ann", text="failed"),
        crdtpubsub.StorageError(path="state", reason="damaged", advice="delete it"),
        sim.Violation("diverged", seed=1, now=2.0),
        streams.StreamError("log", "trimmed", "too late", cursor="c-1"),
    ]
    found = {type(error).__name__: error for error in errors}
    for name, cls in CLASSES.items():
        if issubclass(cls, Exception) and name not in found:
            found[name] = cls("text")
        elif issubclass(cls, Enum):
            found[name] = list(cls)
    return {
        **found,
        "config": crdtpubsub.Config(probe_interval_s=2.0),
        "codec": Codec(default=str, object_hook=dict),
        "standard codec": Codec.standard(),
        "leave": asgi.Leave("room:1", presence),
        "join": asgi.Join("room:1", {"a": 1}, {"b": "2"}, "token", {"type": "websocket"}),
        "entry": streams.Entry("c-1", {"n": 1}),
        "summary": sim.run_world(1, nodes=2),
        "weather": sim.CALM,
        "replied": crdtpubsub.Replied(True),
    }


def with_names_as_values(cls):
    value = object.__new__(cls)
    for each in fields(cls):
        object.__setattr__(value, each.name, each.name)
    return value


def write_map():
    rooms, other = ChannelMap(), ChannelMap()
    rooms.add_channel("empty")
    for channel, client in ("lobby", "ann"), ("lobby", "bob"), ("café", "zoë"), ("gone", "eve"):
        other.merge(rooms.add_client(channel, client))
    rooms.merge(other.del_client("lobby", "bob"))
    rooms.merge(other.del_channel("gone"))
    (HERE / "map.bin").write_bytes(rooms.to_bytes())
    (HERE / "digest.bin").write_bytes(rooms.digest())
    (HERE / "delta.bin").write_bytes(other.add_client("lobby", "cy"))
    return rooms


def write_state():
    with SyncNode(LOOPBACK, state_dir=HERE / "state") as node:
        for name in LASTING:
            node.add_channel(name, outlives_node=True)
        for name in LASTING[:50]:
            node.del_channel(name)
        node.scope("games").add_channel("chess", outlives_node=True)


def main():
    assert crdtpubsub.__version__ == "0.9.0"
    write_state()
    values = {"map": write_map(), **other_values(), **asyncio.run(values_of_nodes(None, {"n": 1}))}
    coded = asyncio.run(values_of_nodes(Codec.standard(), {"id": UUID(int=1)}))
    values |= {f"coded {name}": coded[name] for name in ("members", "message", "request", "reply")}
    pickles = {"values": {}, "fields": {}, "classes": {}}
    for name, value in values.items():
        try:
            loaded = pickle.loads(data := pickle.dumps(value))
        except Exception as error:  # noqa: BLE001
            print(f"{name} does not pickle: {error!r}", file=sys.stderr)
        else:
            pickles["values"][name] = b64encode(data).decode(), describe(loaded)
    for name, cls in CLASSES.items():
        if is_dataclass(cls) or issubclass(cls, (Exception, Enum, crdtpubsub.Message)):
            pickles["classes"][name] = b64encode(pickle.dumps(cls)).decode()
        if is_dataclass(cls) and cls.__reduce__ is object.__reduce__:
            data = b64encode(pickle.dumps(with_names_as_values(cls))).decode()
            pickles["fields"][name] = data, [each.name for each in fields(cls)]
    (HERE / "pickles.json").write_text(json.dumps(pickles, indent=1) + "\n")


if __name__ == "__main__":
    main()
