"""One sandbox with Docker and the image of examples/Dockerfile serves all tests here."""

import json
import os
import re
import shutil
import sysconfig

import pytest

from tests.project.containers import base_image
from tests.project.containers import sandbox as sandboxes
from tests.project.containers.base_image import output
from tests.project.containers.fleet import EXAMPLES, IMAGE, REGISTRY, commands_of, wait_for
from tests.project.pages import ROOT
from tests.support import tools
from tests.support.network import in_machine_network

DEBIAN = "catatonit containerd containernetworking-plugins docker-registry docker.io runc tini"
"""These are only unpacked: installing them would start their daemons."""
CONDA_FORGE = "coredns docker-compose etcd kubernetes-client kubernetes-node kubernetes-server"

CONTAINERD = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{registry}/pause"
  restrict_oom_score_adj = true
  disable_apparmor = true
  cni = {{bin_dir = "{home}/debian/usr/lib/cni", conf_dir = "{home}/cni"}}
[plugins."io.containerd.internal.v1.opt"]
  path = "/var/lib/opt"
"""


@pytest.fixture(scope="package")
def home(tmp_path_factory):
    sandboxes.skip_unless_possible()
    path = tmp_path_factory.mktemp("platforms")
    yield path
    shutil.rmtree(path)


@pytest.fixture(scope="package")
def sandbox(home):
    tools.install_from_conda_forge(home / "conda", *CONDA_FORGE.split())
    with in_machine_network():
        output("apt-get", "download", "-qq", *DEBIAN.split(), cwd=home)
    for package in home.glob("*.deb"):
        output("dpkg", "-x", package, home / "debian")
    programs = [home / "debian/usr/bin", home / "debian/usr/sbin", home / "conda/bin"]
    path = [*programs, sysconfig.get_path("scripts"), os.environ["PATH"]]
    with sandboxes.sandbox(home, os.pathsep.join(map(str, path))) as started:
        start_docker(started)
        yield started


@pytest.fixture(scope="package")
def image(sandbox):
    """Build the image, and push it to a registry in the sandbox, with the manual's command."""
    dockerfile = (EXAMPLES / "Dockerfile").read_text("utf-8")
    (version,) = re.findall(r"FROM python:(.+)-slim", dockerfile)
    archive = base_image.build_base_image(sandbox.home, version)
    variable = f"--change=ENV PATH={base_image.PATH}"
    sandbox("docker", "import", variable, archive, f"python:{version}-slim")
    build, *_ = commands_of("kubernetes")
    sandbox.shell(build, cwd=ROOT)
    return IMAGE


def start_docker(sandbox):
    home = sandbox.home
    (home / "cni").mkdir()
    (home / "containerd.toml").write_text(CONTAINERD.format(home=home, registry=REGISTRY))
    sandbox.start("containerd", "--config=containerd.toml")

    storage = {"filesystem": {"rootdirectory": "/var/lib/registry"}}
    registry = {"version": "0.1", "storage": storage, "http": {"addr": REGISTRY}}
    (home / "registry.json").write_text(json.dumps(registry))
    sandbox.start("docker-registry", "serve", "registry.json")

    settings = {
        "deprecated-key-path": "/run/key.json",
        "oom-score-adjust": 0,
        "init-path": str(home / "debian/usr/bin/tini-static"),
    }
    (home / "daemon.json").write_text(json.dumps(settings))
    socket = "--containerd=/run/containerd/containerd.sock"
    log = sandbox.start("dockerd", "--config-file=daemon.json", socket)
    plugins = home / ".docker/cli-plugins"
    plugins.mkdir(parents=True)
    (plugins / "docker-compose").symlink_to(home / "conda/bin/docker-compose")
    sandbox.variables["DOCKER_API_VERSION"] = "1.41"  # Compose would ask for a later one
    try:
        wait_for(lambda: sandbox.succeeds("docker", "info"))
    except AssertionError:
        sandboxes.skip(log.read_text("utf-8").splitlines()[-1])

    # This image is one static program, so that no fault of a recipe causes a skip. It also holds
    # the namespaces of each pod.
    pause = f"{REGISTRY}/pause"
    sandbox.shell(
        "tar -c -C debian/usr/bin catatonit"
        f""" | docker import --change='ENTRYPOINT ["/catatonit", "-P"]' - {pause}"""
    )
    ran = sandbox.run("docker", "run", "--rm", pause, "-V", check=False)
    if ran.returncode:
        sandboxes.skip(ran.stderr.strip())
    sandbox("docker", "push", pause)
