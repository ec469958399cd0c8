"""Endpoint parsing: common spellings are accepted, and errors name the broken rule."""

import pytest

from crdtpubsub import ConfigError, Node
from crdtpubsub._api.validation import split_seeds
from crdtpubsub._transport.endpoints import (
    PortError,
    is_everywhere,
    is_loopback_or_path,
    only_this_host,
    read_endpoint,
)


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("tcp://web-1:7400", "tcp://web-1:7400"),
        ("tcp://WEB-1:7400", "tcp://WEB-1:7400"),
        ("web-1:7400", "tcp://web-1:7400"),
        (" tcp://web-1:7400\n", "tcp://web-1:7400"),
        ('"tcp://web-1:7400"', "tcp://web-1:7400"),
        ("TCP://web-1:7400/", "tcp://web-1:7400"),
        ("tcp://web-1:07400", "tcp://web-1:7400"),
        ("tcp://localhost.:7400", "tcp://localhost:7400"),
        ("tcp://::1:7400", "tcp://[::1]:7400"),
        ("2001:db8::5:7400", "tcp://[2001:db8::5]:7400"),
        ("[2001:db8::5]:7400", "tcp://[2001:db8::5]:7400"),
        ("tcp://[fe80::1%eth0]:7400", "tcp://[fe80::1%eth0]:7400"),
        ("ipc:///run/a b,c;d ", "ipc:///run/a b,c;d "),  # any character may be one of a path
        ("IPC:///run/node.sock", "ipc:///run/node.sock"),
        ("ipc:///run/node.sock\n", "ipc:///run/node.sock"),
        ("ipc://@name", "ipc://@name"),
    ],
)
def test_shorthand_endpoints_are_completed(typed, meant):
    assert read_endpoint(typed, "x") == meant
    assert read_endpoint(meant, "x") == meant


@pytest.mark.parametrize(
    ("typed", "why"),
    [
        ("", "the host is missing"),
        ("7400", "the host is missing"),
        (":7400", "the host is missing"),
        ("tcp://:7400", "the host is missing"),
        ("web-1", "the port is missing, as in web-1:7400"),
        ("tcp://web-1:", "the port is missing"),
        ("tcp://[::1]", "the port is missing, as in [::1]:7400"),
        ("tcp://web-1:*", "the port must be a number"),
        ("tcp://web-1:http", "the port must be a number"),
        ("tcp://web-1:-1", "the port must be a number"),
        ("tcp://web-1:0", "1 to 65535"),
        ("tcp://web-1:80000", "1 to 65535"),
        ("http://web-1:7400", "http:// is not allowed"),
        ("dns://web-1:7400", "dns:// is not allowed"),
        ("tcp:/web-1:7400", "the scheme must be followed by ://"),
        ("tcp:web-1:7400", "the scheme must be followed by ://"),
        ("ipc:7400", "the scheme must be followed by ://"),
        ("tcp://web-1：７４００", "only printable ASCII"),
        ("tcp://web-1:74\n00", "only printable ASCII"),
        ("tcp://web-1:7400/path", "no path or options"),
        ("tcp://web-1:7400#1", "no path or options"),
        ("tcp://[::1:7400", "brackets must enclose an IPv6 address"),
        ("tcp://web-0..svc:7400", "not a valid host name"),
        ("tcp://web 1:7400", "not a valid host name"),
        ("tcp://*:7400", "not a valid host name"),
        ("tcp://2001:db8::5", "needs brackets"),
        ("tcp://[::1]7400", "bracket must be followed"),
        ("ipc://", "the path must be"),
        (b"tcp://web-1:7400", "must be a str"),
        (None, "must be a str"),
    ],
)
def test_invalid_endpoints_are_refused_with_the_rule(typed, why):
    with pytest.raises(ConfigError) as caught:
        read_endpoint(typed, "advertise")
    text = str(caught.value)
    assert text.startswith(f"advertise must be tcp://host:port or ipc://path, got {typed!r}: ")
    assert why in text


@pytest.mark.parametrize(
    "typed", ["tcp://u:s3cr@h:1", "u:s3cr@h", "tcp:u:s3cr@h", "amqp://u:a/s3cr@@h:1"]
)
def test_endpoint_with_a_login_is_rejected_without_its_password(typed):
    with pytest.raises(ConfigError, match="has no user or password") as caught:
        Node(typed)
    assert "s3cr" not in str(caught.value)


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("tcp://0.0.0.0:7400-7431", "tcp://0.0.0.0:7400-7431"),
        ("*:07400-7431", "tcp://*:7400-7431"),
        ("tcp://::1:7400-7400", "tcp://[::1]:7400-7400"),
        ("tcp://::1:*", "tcp://[::1]:*"),
        ("tcp://127.0.0.1:0", "tcp://127.0.0.1:0"),
    ],
)
def test_bind_accepts_port_ranges(typed, meant):
    assert read_endpoint(typed, "bind", listen=True) == meant
    assert read_endpoint(meant, "bind", listen=True) == meant


@pytest.mark.parametrize("ports", ["7431-7400", "0-7400", "7400-70000", "7400-", "-7400", "1-2-3"])
def test_descending_port_range_is_rejected(ports):
    with pytest.raises(PortError, match=r"^bind must be "):
        read_endpoint(f"tcp://127.0.0.1:{ports}", "bind", listen=True)
    with pytest.raises(ConfigError, match=r"^each seed must be "):
        Node(seeds=[f"tcp://127.0.0.1:{ports}"])


@pytest.mark.parametrize(
    ("endpoint", "local"),
    [
        ("ipc:///run/node.sock", True),
        ("tcp://127.0.0.1:1", True),
        ("tcp://127.1:1", True),
        ("tcp://[::1]:1", True),
        ("tcp://[::ffff:127.0.0.1]:1", True),
        ("tcp://LOCALHOST:*", True),
        ("tcp://localhost.localdomain:1", True),
        ("tcp://localhost-lan:1", False),
        ("tcp://localhost.example:1", False),
        ("tcp://127.example:1", False),
        ("tcp://10.0.0.5:1", False),
        ("tcp://0.0.0.0:1", False),
        ("tcp://lo:1", False),
    ],
)
def test_node_is_open_unless_its_whole_host_is_loopback(endpoint, local):
    assert is_loopback_or_path(endpoint) is local
    if local:
        Node(endpoint)
    else:
        with pytest.raises(ConfigError, match="opens this node to the network"):
            Node(endpoint)


@pytest.mark.parametrize("host", ["0.0.0.0", "0", "*", "[::]", "[::0]"])
def test_all_addresses_of_a_host_are_no_address_to_dial(host):
    assert is_everywhere(f"tcp://{host}:7400")
    with pytest.raises(ConfigError, match=r"add advertise="):
        Node(f"tcp://{host}:7400", insecure=True)
    with pytest.raises(ConfigError, match=r"^advertise must be"):
        Node("tcp://127.0.0.1:*", advertise=f"tcp://{host}:7400")
    assert not is_everywhere("tcp://10.0.0.5:7400")


@pytest.mark.parametrize(
    ("text", "seeds"),
    [
        ("tcp://a:1", ["tcp://a:1"]),
        ("tcp://a:1, dns://b:2,", ["tcp://a:1", "dns://b:2"]),
        ("tcp://a:1 b:2\nc:3;\td:4", ["tcp://a:1", "b:2", "c:3", "d:4"]),
        ('["tcp://a:1", "tcp://b:2"]', ["tcp://a:1", "tcp://b:2"]),
        ("'tcp://a:1','tcp://b:2'", ["tcp://a:1", "tcp://b:2"]),
        ("- tcp://a:1  # the first\n- tcp://b:2\n", ["tcp://a:1", "tcp://b:2"]),
        ("[::1]:1,[::1]:2", ["[::1]:1", "[::1]:2"]),
        ("ipc:///run/a b", ["ipc:///run/a b"]),
        (" \n", []),
    ],
)
def test_several_seeds_in_one_text(text, seeds):
    assert split_seeds(text) == seeds


def test_address_that_leads_to_this_host_only_is_reported():
    text = only_this_host("tcp://fleet1:7400", "tcp://127.0.1.1:7400")
    assert "tcp://fleet1:7400 resolves to tcp://127.0.1.1:7400" in text
    assert "bind to tcp://0.0.0.0:7400" in text
    assert only_this_host("tcp://fleet1:7400", "tcp://10.0.0.5:7400") == ""
    assert only_this_host("tcp://localhost:7400", "tcp://127.0.0.1:7400") == ""
    assert only_this_host("ipc://node.sock", "ipc:///run/node.sock") == ""
    everywhere = ("tcp://0.0.0.0:7400", "tcp://0.0.0.0:7400")
    assert only_this_host(*everywhere, "tcp://10.0.0.5:7400") == ""
    text = only_this_host(*everywhere, "tcp://127.0.1.1:7400")  # `hostname -i` on Debian
    assert "tcp://127.0.1.1:7400 is a loopback address" in text
