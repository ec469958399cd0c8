"""The manifests in examples/ match their schemas, and what they start forms a cluster.

The platforms themselves run in `containers/`. Here each manifest is read as its platform would read
it, and its command, variables and probes run in three network namespaces, behind a firewall. A
hosts file stands in for the platform's DNS.
"""

import asyncio
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from crdtpubsub import Node
from examples import app
from tests.chaos import netns
from tests.project.pages import ROOT, compose_recipe, page
from tests.support import tools
from tests.support.coroutines import async_test
from tests.support.nodes import until

yaml = pytest.importorskip("yaml", reason="pyyaml is not installed: pip install -e '.[dev]'")

EXAMPLES: Final = ROOT / "examples"
SECRET: Final = "5e" * 32
WAIT_S: Final = 60.0


def example(path: str) -> str:
    return (EXAMPLES / path).read_text("utf-8")


def find(pattern: str, text: str) -> str:
    (found,) = re.findall(pattern, text, re.MULTILINE)
    return found


def image_command() -> list[str]:
    parts = [find(rf"^{word} (.+)$", example("Dockerfile")) for word in ("ENTRYPOINT", "CMD")]
    return [word for part in parts for word in json.loads(part)]


@dataclass
class Instance:
    """What a platform does with a manifest for one replica."""

    command: list[str]
    environment: dict[str, str]
    grace_s: int
    peers: str  # the shell command with which the page lists the nodes
    dns_name: str = ""
    probes: list[list[str]] = field(default_factory=list)
    open_ports: str = "7400-7431"


def systemd(address: str) -> Instance:
    unit = example("systemd/fleet.service")
    assert f". {find(r'^EnvironmentFile=(.+)$', unit)};" in page("systemd")
    variables = dict(re.findall(r"^(\w+)=(.*)$", example("systemd/fleet.env"), re.MULTILINE))
    seeds = variables["CRDTPUBSUB_SEEDS"]
    variables["CRDTPUBSUB_SEEDS"] = seeds.replace("10.0.0.5", "10.8.0.1").replace(
        "10.0.0.6", "10.8.0.2"
    )
    assert variables["CRDTPUBSUB_SECRET"] == "", "a sample secret would end up in production"
    command = find(r"^ExecStart=(.+)$", unit).replace("/opt/fleet/venv/bin/", "")
    return Instance(
        command.replace("/opt/fleet", "").split(),
        variables | {"CRDTPUBSUB_SECRET": SECRET},
        grace_s=int(find(r"^TimeoutStopSec=(\d+)$", unit)),
        peers=find(r"/opt/fleet/venv/bin/(crdtpubsub .+)\)$", page("systemd")),
    )


def compose(address: str) -> Instance:
    ((name, service),) = yaml.safe_load(example("compose/docker-compose.yml"))["services"].items()
    build = service["build"]
    assert (EXAMPLES / "compose" / build["context"] / build["dockerfile"]).is_file()
    needed = find(r"^\$\{(\w+):\?.+\}$", service["environment"]["CRDTPUBSUB_SECRET"])
    assert f'export {needed}="$(crdtpubsub keygen)"' in page("compose")
    return Instance(
        image_command(),
        service["environment"] | {"CRDTPUBSUB_SECRET": SECRET},
        grace_s=int(service["stop_grace_period"].removesuffix("s")),
        peers=find(rf"^docker compose exec {name} (.+)$", page("compose")),
        dns_name=name,
        probes=[service["healthcheck"]["test"][1:]],
    )


def kubernetes(address: str) -> Instance:
    service, deployment, policy = yaml.safe_load_all(example("kubernetes/fleet.yaml"))
    template = deployment["spec"]["template"]
    (container,) = template["spec"]["containers"]
    nodes, others = policy["spec"]["ingress"]
    for selector in (
        service["spec"]["selector"],
        deployment["spec"]["selector"]["matchLabels"],
        policy["spec"]["podSelector"]["matchLabels"],
        nodes["from"][0]["podSelector"]["matchLabels"],
    ):
        assert selector.items() <= template["metadata"]["labels"].items()
    assert service["spec"]["clusterIP"] == "None", "headless: the name resolves to the pods"
    assert service["spec"]["publishNotReadyAddresses"] is True

    given: dict[str, str] = {}
    for entry in container["env"]:
        match entry:
            case {"value": value}:
                given[entry["name"]] = value
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                given[entry["name"]] = f"fleet-{address[-1]}"
            case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                assert f"create secret generic {name} --from-literal={key}=" in page("kubernetes")
                given[entry["name"]] = SECRET
            case _:
                raise AssertionError(entry)

    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    gets = [container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness")]
    urls = sorted({f"http://{address}:{ports[get['port']]}{get['path']}" for get in gets})
    return Instance(
        image_command(),
        given,
        grace_s=template["spec"]["terminationGracePeriodSeconds"],
        peers=find(r"^kubectl exec deploy/fleet -- (.+)$", page("kubernetes")),
        dns_name=service["metadata"]["name"],
        probes=[["python", "-c", f"import urllib.request as r; r.urlopen({x!r})"] for x in urls],
        open_ports="{port}-{endPort}, ".format(**nodes["ports"][0])
        + str(others["ports"][0]["port"]),
    )


def ecs(address: str) -> Instance:
    task = json.loads(example("ecs/task-definition.json"))
    service = json.loads(example("ecs/service.json"))
    assert (service["taskDefinition"], service["enableExecuteCommand"]) == (task["family"], True)
    (container,) = task["containerDefinitions"]
    namespace = find(r"DNS namespace `(.+?)`", page("ecs"))
    return Instance(
        image_command(),
        {entry["name"]: entry["value"] for entry in container["environment"]}
        | {entry["name"]: SECRET for entry in container["secrets"]},
        grace_s=container["stopTimeout"],
        peers=find(r'--command "(.+)"$', page("ecs")),
        dns_name=f"{json.loads(example('ecs/discovery.json'))['Name']}.{namespace}",
        probes=[container["healthCheck"]["command"][1:]],
    )


PLATFORMS: Final = (systemd, compose, kubernetes, ecs)


@pytest.mark.parametrize("platform", PLATFORMS)
def test_grace_period_is_longer_than_the_drain(platform: Callable[[str], Instance]) -> None:
    assert platform("10.8.0.1").grace_s > app.DRAIN_S


@pytest.mark.parametrize(
    ("name", "manifest"), [("compose", "docker-compose.yml"), ("kubernetes", "fleet.yaml")]
)
def test_page_shows_the_variables_of_its_manifest(name: str, manifest: str) -> None:
    shown = find(r"these\svariables:\n\n```yaml\n([^`]+)", page(name))
    assert " ".join(shown.split()) in " ".join(example(f"{name}/{manifest}").split())


def test_no_recipe_saves_to_a_disk_that_ends_with_its_container() -> None:
    for text in (compose_recipe(), example("compose/docker-compose.yml")):
        recipe = yaml.safe_load(text)
        assert recipe["volumes"]["state"] is None  # an ordinary volume, and no tmpfs
        for service in recipe["services"].values():
            assert f"state:{service['environment']['CRDTPUBSUB_STATE_DIR']}" in service["volumes"]
    unit = example("systemd/fleet.service")
    assert f"STATE_DIR=/var/lib/{find(r'^StateDirectory=(.+)$', unit)}\n" in unit
    for platform in (kubernetes, ecs):
        assert platform("10.8.0.1").environment["CRDTPUBSUB_STATE_DIR"] == "none"


def test_pod_variables_are_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in kubernetes("10.0.0.5").environment.items():
        monkeypatch.setenv(name, value)
    assert Node.from_env().name == "fleet-5"  # a variable that is not read would warn


@pytest.mark.net
@async_test
async def test_draining_node_is_live_but_not_ready() -> None:
    async with (
        Node() as node,
        Node() as caller,
        node.subscribe("jobs") as jobs,
        await asyncio.start_server(partial(app.probe, node), "127.0.0.1", 0) as server,
    ):

        async def status(path: str) -> int:
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
            response = await reader.read()
            writer.close()
            return int(response.split()[1])

        assert (await status("/live"), await status("/ready")) == (200, 200)
        await caller.wait_for("jobs", timeout=WAIT_S)
        answer = asyncio.ensure_future(caller.request("jobs", 1, timeout=WAIT_S))
        job = await jobs.get(timeout=WAIT_S)
        drained = asyncio.ensure_future(node.drain(timeout=WAIT_S))
        await until(lambda: node.draining, timeout=WAIT_S)
        assert (await status("/live"), await status("/ready")) == (200, 503)
        await job.reply(2)
        await asyncio.gather(answer, drained)
        assert await status("/live") == 503


@dataclass
class Host:
    """A network namespace with the host name, hosts file and variables of one instance."""

    namespace: str
    name: str
    hosts_file: Path
    instance: Instance

    @asynccontextmanager
    async def start(self, *command: str) -> AsyncIterator[asyncio.subprocess.Process]:
        setup = 'mount --bind "$1" /etc/hosts && hostname "$2" && shift 2 && exec "$@"'
        process = await asyncio.create_subprocess_exec(
            *("ip", "netns", "exec", self.namespace, "unshare", "--mount", "--uts"),
            *("sh", "-c", setup, "sh", str(self.hosts_file), self.name),
            *(word.replace("/app.py", str(EXAMPLES / "app.py")) for word in command),
            env={
                "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
                "PYTHONPATH": str(ROOT),
                "PYTHONWARNINGS": "error",
                "TINI_SUBREAPER": "1",  # it is not process 1 here
                **self.instance.environment,
            },
            stdout=subprocess.PIPE,
        )
        try:
            yield process
        finally:
            if process.returncode is None:
                process.terminate()  # the init process forwards this signal, but not SIGKILL
            await process.communicate()

    async def run(self, *command: str) -> str:
        async with self.start(*command) as process:
            output, _ = await process.communicate()
            assert process.returncode == 0, shlex.join(command)
            return output.decode()


async def prepare_host(
    network: netns.Namespaces, name: str, platform: Callable[[str], Instance], directory: Path
) -> Host:
    instance = platform(network.ip(name))
    if instance.environment.get("CRDTPUBSUB_STATE_DIR") != "none":  # stands for the volume
        instance.environment["CRDTPUBSUB_STATE_DIR"] = str(directory / f"state-{name}")
    records = [f"{network.ip(name)} host-{name}"]
    if instance.dns_name:
        records += [f"{network.ip(other)} {instance.dns_name}" for other in network.names]
    (directory / name).write_text("\n".join(records) + "\n")
    rename = "link set v0 down\nlink set v0 name eth0\nlink set eth0 up"
    await network.inside(name, "ip", "-batch", "-", said=rename)
    firewall = f"""table inet fleet {{
        chain in {{
            type filter hook input priority 0;
            iif eth0 tcp flags & (syn | ack) == syn tcp dport != {{ {instance.open_ports} }} drop
        }}
    }}
    """
    await network.inside(name, "nft", "-f", "-", said=firewall)
    return Host(network.namespace(name), f"host-{name}", directory / name, instance)


async def read_fleet(process: asyncio.subprocess.Process, size: int) -> list[str]:
    """Read the output of app.py until it lists this many members."""
    async for line in process.stdout:
        if len(members := line.decode().split()[1:]) == size:
            return members
    raise AssertionError("app.py has ended")


def test_services_with_a_shared_volume_have_an_init_process() -> None:
    services = yaml.safe_load(compose_recipe())["services"].values()
    assert {service["init"] for service in services} == {True}


@pytest.mark.net
@pytest.mark.skipif(tools.missing("tini") is not None, reason=tools.missing("tini") or "")
@pytest.mark.root
def test_sigterm_ends_a_container_whose_program_has_no_handler_yet() -> None:
    container = ["unshare", "--pid", "--kill-child"]
    if subprocess.run([*container, "true"], check=False).returncode:
        pytest.skip("this machine allows no PID namespace")
    program = "import signal; print(flush=True); signal.pause()"
    command = [*container, *image_command()[:-2], sys.executable, "-c", program]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            process.stdout.readline()
            first = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text("ascii")
            os.kill(int(first), signal.SIGTERM)
            assert process.wait(WAIT_S) == 128 + signal.SIGTERM
        finally:
            process.kill()


@pytest.mark.nightly
@pytest.mark.net
@pytest.mark.skipif(tools.missing("tini") is not None, reason=tools.missing("tini") or "")
@pytest.mark.root
@pytest.mark.skipif(netns.missing() is not None, reason=netns.missing() or "")
@pytest.mark.parametrize("platform", PLATFORMS)
@async_test
async def test_replicas_form_a_cluster_and_stop_gracefully(
    platform: Callable[[str], Instance], tmp_path: Path
) -> None:
    async with (
        netns.Namespaces("abc", wiring="veth") as network,
        AsyncExitStack() as stack,
        asyncio.timeout(WAIT_S),
    ):
        hosts = [await prepare_host(network, name, platform, tmp_path) for name in network.names]
        replicas = [
            await stack.enter_async_context(host.start(*host.instance.command)) for host in hosts
        ]
        fleets = [await read_fleet(replica, 3) for replica in replicas]
        assert fleets[0] == fleets[1] == fleets[2]

        host = hosts[2]
        for probe in host.instance.probes:
            await host.run(*probe)
        listed = await host.run("sh", "-c", host.instance.peers)
        for name in network.names:
            assert f"tcp://{network.ip(name)}:7400" in listed

        for left in (2, 1, 0):
            replicas[left].terminate()
            assert await replicas[left].wait() == 0
            for replica in replicas[:left]:
                await read_fleet(replica, left)


def check_kubernetes(text: str) -> None:
    validate: Any = pytest.importorskip("kubernetes_validate").validate
    for document in yaml.safe_load_all(text):
        for version in ("1.30", "1.34"):
            validate(document, version, strict=True)


def check_compose(text: str) -> None:
    pytest.importorskip("compose_spec").PyCompose.from_yaml(text).validate()


def check_aws(service: str, operation: str, text: str) -> None:
    """Check a request against the model that botocore ships. No client is created."""
    loader = pytest.importorskip("botocore.loaders").Loader
    models = loader([loader.BUILTIN_DATA_PATH], include_default_search_paths=False)
    model = pytest.importorskip("botocore.model").ServiceModel(
        models.load_service_model(service, "service-2")
    )
    request, shape = json.loads(text), model.operation_model(operation).input_shape
    pytest.importorskip("botocore.validate").validate_parameters(request, shape)
    check_enums(request, shape)


def check_enums(value: Any, shape: Any) -> None:
    """Botocore leaves the values of enumerations to the server."""
    if isinstance(value, dict):
        for name, member in value.items():
            check_enums(member, shape.value if shape.type_name == "map" else shape.members[name])
    elif isinstance(value, list):
        for member in value:
            check_enums(member, shape.member)
    elif isinstance(value, str) and shape.enum and value not in shape.enum:
        raise ValueError(f"unknown {shape.name}: {value}")


SCHEMAS: Final = {
    "kubernetes/state.yaml": (check_kubernetes, "fsGroup: volumeClaimTemplates: mountPath:"),
    "kubernetes/fleet.yaml": (check_kubernetes, "clusterIP: fieldPath: httpGet: endPort:"),
    "compose/docker-compose.yml": (check_compose, "replicas: environment: stop_grace_period:"),
    "ecs/task-definition.json": (
        partial(check_aws, "ecs", "RegisterTaskDefinition"),
        "stopTimeout valueFrom awsvpc",
    ),
    "ecs/service.json": (partial(check_aws, "ecs", "CreateService"), "registryArn FARGATE"),
    "ecs/discovery.json": (
        partial(check_aws, "servicediscovery", "CreateService"),
        "TTL MULTIVALUE",
    ),
}
"""The check of each file, and words whose misspelling it must notice."""


@pytest.mark.nightly
@pytest.mark.parametrize("path", SCHEMAS)
@pytest.mark.outside
def test_manifest_matches_its_schema(path: str) -> None:
    check, words = SCHEMAS[path]
    text = example(path)
    check(text)
    rejection = r"(?i)additional|unexpected|required|extension key|unknown"
    for word in words.split():
        assert word in text
        with pytest.raises(Exception, match=rejection):
            check(text.replace(word, f"x{word}"))


@pytest.mark.nightly
@pytest.mark.outside
def test_recipe_with_a_shared_volume_matches_the_compose_schema() -> None:
    check_compose(compose_recipe())


@pytest.mark.nightly
@pytest.mark.skipif(
    not shutil.which("systemd-analyze"),
    reason="systemd-analyze is not installed: apt-get install systemd",
)
@pytest.mark.outside
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    def problems(text: str) -> str:
        unit = tmp_path / "fleet.service"
        unit.write_text(text.replace("/opt/fleet/venv/bin/python", sys.executable))
        command = ["systemd-analyze", "verify", str(unit)]
        ran = subprocess.run(command, check=False, capture_output=True, text=True, timeout=WAIT_S)
        return ran.stderr if ran.returncode or unit.name in ran.stderr else ""

    text = example("systemd/fleet.service")
    additions = re.findall(r"(?ms)^```ini\n(.+?)^```", page("systemd"))
    assert len(additions) == 3
    assert problems(text) == ""
    assert problems(text.replace("DynamicUser=yes\n", "".join(additions))) == ""
    assert "xKillMode" in problems(text.replace("KillMode", "xKillMode"))
