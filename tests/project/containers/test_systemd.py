"""The unit of docs/deployment/systemd.md, under a systemd that is process 1 of a container."""

from functools import partial

import pytest

from tests.project.containers.containers import Containers
from tests.project.containers.fleet import (
    ADD_LASTING,
    EXAMPLES,
    MARKS,
    SECRET,
    commands_of,
    wait_for,
    wait_for_agreement,
    warnings_in,
)
from tests.project.pages import snippets

pytestmark = MARKS

STATE, WITHOUT_ADDRESS, HARDENING = snippets("docs/deployment/systemd.md", "ini")
SEEDS = ("10.0.0.5", "10.0.0.6")
"""Those of fleet.env."""

AS_A_HOST = (
    "--detach --tty --user=0 --env=container=docker --cap-add=SYS_ADMIN"
    " --security-opt=seccomp=unconfined --tmpfs=/run --tmpfs=/run/lock --workdir=/src"
    " --volume=/sys/fs/cgroup/systemd:/sys/fs/cgroup/systemd --entrypoint=/lib/systemd/systemd"
)


class Host:
    """A container whose directory /src is a clone."""

    def __init__(self, docker, image, address):
        self._docker = docker
        options = [*AS_A_HOST.split(), f"--volume={EXAMPLES}:/src/examples:ro"]
        self._id = docker("run", *options, "--network=hosts", f"--ip={address}", image)
        wait_for(lambda: self.shell("test -S /run/dbus/system_bus_socket && echo up || true"))
        self.shell("rmdir /var/lib/fleet")  # the image has it, but a host would not

    def shell(self, script, stdin=""):
        return self._docker("exec", "-i", self._id, "bash", "-ec", script, stdin=stdin)

    def add_lines(self, unit, lines):
        drop_in = f"/etc/systemd/system/{unit}.service.d"
        self.shell(f"mkdir -p {drop_in}; cat >{drop_in}/more.conf", stdin=f"[Service]\n{lines}")

    def log(self, unit="fleet"):
        """Return the output of the unit's latest start."""
        start = f"$(systemctl show --property=InvocationID --value {unit})"
        return self.shell(f"journalctl --quiet --output=cat _SYSTEMD_INVOCATION_ID={start}")

    def show(self, name, unit="fleet"):
        return self.shell(f"systemctl show --property={name} --value {unit}")


@pytest.fixture
def new_host(sandbox, image):
    docker = Containers(sandbox, "docker")
    docker("network", "create", "--subnet=10.0.0.0/24", "hosts")
    yield partial(Host, docker, image)
    docker.remove_all()


def test_hardened_units_on_two_hosts_keep_a_lasting_channel(new_host):
    *install, enable = commands_of("systemd")
    (peers,) = commands_of("systemd", block=1)
    first, second = hosts = [new_host(address) for address in SEEDS]
    for host in hosts:
        host.shell("\n".join(install))
        host.shell(f"sed -i 's/^CRDTPUBSUB_SECRET=/&{SECRET}/' /etc/fleet.env")
        host.add_lines("fleet", STATE + HARDENING)
        host.shell(enable)
    wait_for_agreement(Host.log, hosts)
    listed = first.shell(peers)
    assert all(f"tcp://{address}:7400" in listed for address in SEEDS)
    first.shell(peers.replace("crdtpubsub peers", "python -"), stdin=ADD_LASTING)

    second.shell("systemctl stop fleet")
    assert second.show("Result") == "success"
    wait_for_agreement(Host.log, [first])
    assert warnings_in(first.log()) == []
    for restart in ("restart", "kill --signal=KILL"):
        earlier = first.show("InvocationID")
        first.shell(f"systemctl {restart} fleet")
        wait_for(lambda earlier=earlier: first.show("InvocationID") not in ("", earlier))
        wait_for_agreement(Host.log, [first])
        assert "room.chess" in first.shell(peers.replace("peers", "channels"))


def test_two_units_without_an_address_find_each_other(new_host):
    host = new_host(SEEDS[0])
    install, copy_program, *_ = commands_of("systemd")
    host.shell(f"{install}; {copy_program}; useradd --system fleet")
    unit = (EXAMPLES / "systemd/fleet.service").read_text("utf-8")
    unit = unit.replace("EnvironmentFile=/etc/fleet.env\n", "")
    unit = unit.replace("DynamicUser=yes", "User=fleet\nPrivateTmp=yes")
    ports = {"web": 8080, "worker": 8081}
    for name, port in ports.items():
        host.shell(f"cat >/etc/systemd/system/{name}.service", stdin=unit)
        host.add_lines(name, f"Environment=PORT={port}\n{WITHOUT_ADDRESS}{HARDENING}")
        host.shell(f"systemctl start {name}")
    wait_for_agreement(host.log, [*ports])
    host.shell("systemctl stop web")
    wait_for_agreement(host.log, ["worker"])
    host.shell("systemctl start web")
    wait_for_agreement(host.log, [*ports])
    assert warnings_in(host.log("web")) + warnings_in(host.log("worker")) == []
