"""Settings do what `help(Config)` says, on simulated time."""

import re
from dataclasses import fields
from inspect import getdoc
from math import log10
from typing import Any
from unittest.mock import patch

import pytest

from crdtpubsub import Config, ConfigError
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.decode import Decoder
from crdtpubsub.sim import World
from crdtpubsub.sim.process import CLUSTER
from tests.protocol.engine.crowd import at, engine, frame_from, meet, node_id
from tests.protocol.engine.helpers import run


@pytest.mark.parametrize("name", [x.name for x in fields(Config) if type(x.default) is int])
def test_count_rejects_a_fraction(name: str) -> None:
    with pytest.raises(ConfigError, match=name):
        Config(**{name: getattr(Config(), name) + 0.5})


@pytest.mark.parametrize("interval_s", [0.5, 2.0])
def test_hello_is_repeated_each_interval_until_answered(interval_s: float) -> None:
    node = engine(Config(hello_interval_s=interval_s), at(1))
    node.handle(ev.Tick(), 0.1)  # the seed is dialled
    node.handle(ev.LinkUp(at(1), 1), 0.1)
    node.take()
    did = run(node, 0.1, 12.0)
    hellos = [e for e in did if isinstance(e, ef.Greet) and isinstance(e.record, msg.Hello)]
    most = 12.0 / interval_s
    assert 0.6 * most <= len(hellos) <= most + 1  # now and then it is dialled anew instead


@pytest.mark.parametrize("interval_s", [1.0, 5.0])
def test_gossip_cycle_is_sent_each_interval(interval_s: float) -> None:
    world = World(1, nodes=2, settle=True, config=Config(gossip_interval_s=interval_s))
    world.run_for(15.0)
    with patch.object(world, "send", wraps=world.send) as send:
        world.run_for(60.0)
    frames = [Decoder(CLUSTER).decode(call.args[1]) for call in send.call_args_list]
    own = [frame for frame in frames if frame.header.sender == frames[0].header.sender]
    rounds = sum(isinstance(record, msg.Digest) for frame in own for record in frame.records)
    assert 0.8 * 60 / interval_s <= rounds <= 60 / 0.8 / interval_s + 1


@pytest.mark.parametrize("kept_s", [60.0, 5.0])
def test_closed_node_is_not_readmitted_while_it_is_remembered(kept_s: float) -> None:
    """A late frame of the node would bring it back."""
    node = engine(Config(goodbye_kept_s=kept_s))
    assert meet(node, 1, now=0.1)
    node.receive(frame_from(node_id(1), msg.Goodbye(), seq=2), 100, 1.0)
    assert not meet(node, 1, now=2.0)
    run(node, 2.0, kept_s)
    assert meet(node, 1, now=2.0 + kept_s)


@pytest.mark.parametrize("helpers", [0, 1, 3])
def test_indirect_probes_ask_the_configured_number_of_peers(helpers: int) -> None:
    node = engine(Config(indirect_probes=helpers))
    for number in range(6):
        assert meet(node, number, now=0.1)
    sent = [e for e in run(node, 0.1, 2.0) if isinstance(e, ef.Send)]
    asked = [e.endpoints for e in sent if isinstance(e.record, msg.ProbeFor)]
    assert {len(links) for links in asked} == ({helpers} if helpers else set())


@pytest.mark.parametrize("nodes", [1, 10, 100])
def test_suspicion_time_follows_its_formula(nodes: int) -> None:
    config = Config(probe_interval_s=1.0, suspicion_mult=3.0, suspicion_max_mult=5.0)
    assert config.suspicion_min_s(nodes) == pytest.approx(3.0 * max(1.0, log10(nodes)))
    assert config.suspicion_max_s(nodes) == pytest.approx(5.0 * config.suspicion_min_s(nodes))


@pytest.mark.parametrize(
    ("knob", "least", "most"),
    [
        ("assemblies_bytes_max", 17 * 2**20, None),
        ("link_credit_bytes", 2**18, None),
        ("jobs_bytes_max", 1, None),
        ("sums_births", 1, 4096),
        ("payload_bytes_max", 0, 16 * 2**20),
        ("meta_bytes_max", 0, 4096),
        ("frame_bytes", 1, 512 * 2**10),
    ],
)
def test_config_accepts_its_bounds_and_refuses_values_beyond(
    knob: str, least: int, most: int | None
) -> None:
    def made(value: int) -> Config:
        knobs: dict[str, Any] = {knob: value}
        return Config(**knobs)

    for bound, beyond in ((least, least - 1), (most, (most or 0) + 1)):
        if bound is not None:
            assert getattr(made(bound), knob) == bound
            with pytest.raises(ConfigError, match=knob):
                made(beyond)


def test_help_explains_each_setting() -> None:
    entries = re.findall(r"^    (\w+(?:, \w+)*): \S", getdoc(Config) or "", re.MULTILINE)
    explained = [name for entry in entries for name in entry.split(", ")]
    assert sorted(explained) == sorted(["ConfigError", *[field.name for field in fields(Config)]])
