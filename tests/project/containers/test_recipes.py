"""The Dockerfile builds, and the containers of each recipe exchange messages under Podman."""

from __future__ import annotations

import base64
import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.project.containers.base_image import import_base_image
from tests.project.containers.podman import private_podman
from tests.project.pages import ROOT, compose_recipe
from tests.support.nodes import wait_until

yaml = pytest.importorskip("yaml", reason="pyyaml is not installed: pip install -e '.[dev]'")

pytestmark = [pytest.mark.nightly, pytest.mark.outside, pytest.mark.net, pytest.mark.timeout(1800)]

EXAMPLES = ROOT / "examples"
IMAGE = "localhost/fleet"
SECRET = "long-enough-to-be-a-secret"
WAIT_S = 60


@pytest.fixture(scope="module")
def podman(tmp_path_factory):
    dockerfile = EXAMPLES / "Dockerfile"
    (version,) = re.findall(r"FROM python:(.+)-slim", dockerfile.read_text("utf-8"))
    with private_podman(tmp_path_factory.mktemp("podman")) as podman:
        import_base_image(podman, version)
        podman("build", "--pull-never", "--network=none", "-f", dockerfile, "-t", IMAGE, ROOT)
        yield podman


@pytest.fixture(autouse=True)
def _remove_containers(podman):
    yield
    podman("pod", "rm", "--all", "--force", "--time=0")
    podman("rm", "--all", "--force", "--time=0")


def compose_up(podman, project, path):
    pytest.importorskip("podman_compose")
    compose = [sys.executable, "-m", "podman_compose", "-p", project, "-f", path]
    podman.run(*compose, "up", "-d", "--no-build", CRDTPUBSUB_SECRET=SECRET)


def containers(podman):
    names = podman("ps", "--all", "--format={{.Names}}").split()
    return sorted(name for name in names if not name.endswith("-infra"))


def wait_for_agreement(podman, names):
    """Wait until app.py prints the same list in all these containers, with a member for each."""

    def agree():
        last_lines = {podman("logs", name).rpartition("fleet:")[2] for name in names}
        return [len(line.split()) for line in last_lines] == [len(names)]

    def logs():
        runs = {name: podman.run("podman", "logs", name) for name in names}
        return "\n".join(f"{name}:\n{ran.stdout}{ran.stderr}" for name, ran in runs.items())

    wait_until(agree, timeout=WAIT_S, why=logs)


def crdtpubsub(podman, name, *arguments, stdin=""):
    options = ["--json", f"--timeout={WAIT_S}"]
    lines = podman("exec", "-i", name, "crdtpubsub", *arguments, *options, stdin=stdin)
    return [json.loads(line) for line in lines.splitlines()]


def check_messages(podman, sender, receiver):
    sent = [f"{sender} {number}" for number in range(200)]
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(crdtpubsub, podman, receiver, "sub", "news", f"--count={len(sent)}")
        crdtpubsub(podman, sender, "pub", "news", "--lines", stdin="\n".join(sent))
        assert [message["data"] for message in reading.result()] == sent


def check_cluster(podman, size):
    """Send messages before a kill and after the restart, and then stop a container."""
    names = containers(podman)
    assert len(names) == size
    *others, victim = names
    wait_for_agreement(podman, names)
    check_messages(podman, victim, others[0])

    podman("kill", victim)
    wait_for_agreement(podman, others)
    podman("start", victim)
    wait_for_agreement(podman, names)
    check_messages(podman, others[-1], victim)
    (receipt,) = crdtpubsub(podman, victim, "pub", "fleet", "to each app.py")
    assert receipt["members"] == size

    podman("stop", "--time=30", victim)
    assert podman("inspect", "--format={{.State.ExitCode}}", victim) == "0"
    wait_for_agreement(podman, others)


def test_compose_with_tcp(podman):
    podman("tag", IMAGE, "tcp_app")
    compose_up(podman, "tcp", EXAMPLES / "compose/docker-compose.yml")
    check_cluster(podman, size=3)
    podman("healthcheck", "run", containers(podman)[0])  # without systemd, no timer runs it


def test_compose_with_a_shared_volume(podman, tmp_path):
    podman("tag", IMAGE, "my-web", "my-worker")
    path = tmp_path / "compose.yml"
    path.write_text(compose_recipe())
    compose_up(podman, "volume", path)
    check_cluster(podman, size=2)


def test_kubernetes_deployment(podman):
    """Podman has no Services or policies: a network alias stands in for the headless Service."""
    manifest = (EXAMPLES / "kubernetes/fleet.yaml").read_text("utf-8")
    service, deployment, _ = yaml.safe_load_all(manifest)
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    container.update(image=IMAGE, imagePullPolicy="Never")
    # Podman 4.3 would publish the ports on the host, where replicas collide. The probes name them.
    for key in ("ports", "startupProbe", "livenessProbe", "readinessProbe"):
        del container[key]

    secret = {"secret": base64.b64encode(SECRET.encode()).decode()}
    podman("secret", "create", "fleet", "-", stdin=json.dumps(secret))
    podman("network", "create", "pods")
    network = f"--network=pods:alias={service['metadata']['name']}"
    podman("kube", "play", network, "-", stdin=yaml.safe_dump(deployment))
    check_cluster(podman, size=3)
