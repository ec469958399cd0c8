"""The options that choose a cluster, and the environment variables that are their defaults.

The *service* is the application whose node those variables configure: see `container.py`.
"""

import argparse
import os
from pathlib import Path
from typing import Any, Final

from crdtpubsub._api.environment import read_environment
from crdtpubsub._api.validation import read_seeds
from crdtpubsub._transport.endpoints import read_endpoint
from crdtpubsub.cli.container import service_endpoint
from crdtpubsub.cli.options import number, wrap_help

TIMEOUT_S: Final = 5.0
OPTIONS: Final = {
    "bind": "bind", "seeds": "seed", "advertise": "advertise", "name": "name", "cluster": "cluster",
    "secret": "secret-file", "broker": "broker",
}  # fmt: skip
"""The option for each argument of `Node`."""


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that choose the cluster. Without them it is the nodes of this host."""
    group = parser.add_argument_group(
        "joining",
        wrap_help(
            "Without these options, the command joins the nodes of this user on this host. An "
            "option that is not given is read from the environment variable CRDTPUBSUB_SEEDS, "
            "_BROKER, _CLUSTER, _SECRET or _SECRET_FILE, as in `Node.from_env`. If _BIND, "
            "_ADVERTISE and _NAME are set, as in the container of a service, the command uses "
            "their address, with a port and a name of its own. Only `node` is the service itself, "
            "and uses them unchanged.",
            indent=2,
        ),
    )
    group.add_argument(
        "--broker", metavar="URL",
        help="the cluster's Redis or NATS server, as redis://host:port or nats://host:port. If the "
        "URL contains a password, set CRDTPUBSUB_BROKER instead, because other users can read the "
        "arguments of a process",
    )  # fmt: skip
    group.add_argument(
        "--seed", action="append", metavar="ENDPOINT",
        help="the address of a node to contact first, as tcp://host:port or dns://name:port; can "
        "be repeated",
    )  # fmt: skip
    group.add_argument(
        "--bind", metavar="ENDPOINT",
        help="the address to listen on, as tcp://host:port. The port '*' means any free port. A "
        "range such as 7400-7431 means the first free port in that range",
    )  # fmt: skip
    group.add_argument(
        "--advertise", metavar="ENDPOINT",
        help="the address that other nodes connect to, if it differs from --bind. The port '*' "
        "stands for the port that the node listens on. A node that listens on 0.0.0.0 and has "
        "seeds can detect its address without this option",
    )  # fmt: skip
    group.add_argument(
        "--cluster", metavar="NAME",
        help="the name of the cluster; nodes of different clusters never communicate (default: the "
        "cluster named `default`)",
    )  # fmt: skip
    group.add_argument(
        "--secret-file", type=Path, metavar="PATH",
        help="a file with the cluster's key from `crdtpubsub keygen`. A # starts a comment. During "
        "a secret rotation, put each key on its own line. To pass the key without a file, set "
        "CRDTPUBSUB_SECRET",
    )  # fmt: skip
    group.add_argument(
        "--name",
        metavar="NAME",
        help="the name of the command's node, as other nodes show it (default: cli-COMMAND-PID)",
    )
    group.add_argument(
        "--insecure",
        action="store_true",
        help="use no secret and no key: every program that can connect may join",
    )
    group.add_argument(
        "--timeout", type=number(0, of="of seconds "), metavar="S",
        help=f"seconds to wait for other nodes and for answers (default: {TIMEOUT_S:g}, and more "
        "for distant nodes). For `sub`, it limits the total running time (default: no limit)",
    )  # fmt: skip


def options_of(args: argparse.Namespace) -> dict[str, Any]:
    """Return the value of the option for each argument of `Node`; None if it is not given."""
    return {argument: vars(args)[option.replace("-", "_")] for argument, option in OPTIONS.items()}


def spelling_of(args: argparse.Namespace) -> dict[str, str]:
    """Return the name that errors use for each argument of `Node`.

    That is its option, or its environment variable if the value comes from there.
    """
    names = {"insecure": "--insecure"}
    for argument, value in options_of(args).items():
        variable = f"CRDTPUBSUB_{argument.upper()}"
        option = f"--{OPTIONS[argument]}"
        names[argument] = variable if os.environ.get(variable) and value is None else option
    return names


def cluster_of(args: argparse.Namespace) -> str:
    return str(args.cluster or from_env("cluster") or "default")


def expects_peers(args: argparse.Namespace) -> bool:
    """Return whether the user has named a cluster, by seeds or by a broker."""
    return bool(args.seed or args.broker or from_env("broker"))


def given_seeds(args: argparse.Namespace) -> tuple[str, ...]:
    """Return each --seed, or else the seeds in the environment."""
    return read_seeds(args.seed or from_env("seeds") or ())


def seeds_of(args: argparse.Namespace) -> list[str]:
    """Return the given seeds, or else the endpoint of the service, if there is one."""
    service = service_endpoint(service_bind())
    seeds = [*given_seeds(args)]
    if not seeds and service:
        return [service]
    return seeds


def service_bind() -> str | None:
    """Return where the service listens whose environment this command shares, if any."""
    bind: str | None = from_env("bind")
    if not bind:
        return bind
    return read_endpoint(bind, "CRDTPUBSUB_BIND", listen=True)  # also checks the port


def from_env(argument: str) -> Any:
    """Return an argument from the environment, read as `Node.from_env` reads it."""
    variables = (f"CRDTPUBSUB_{argument.upper()}", f"CRDTPUBSUB_{argument.upper()}_FILE")
    environ = {name: text for name, text in os.environ.items() if name in variables}
    return read_environment(environ).get(argument)
