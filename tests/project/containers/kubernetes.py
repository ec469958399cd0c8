"""A Kubernetes cluster of one node, with DNS. It has no kube-proxy, and no NetworkPolicy."""

import json
import secrets
from contextlib import ExitStack, contextmanager

from tests.project.containers.fleet import wait_for

NODE = "10.77.0.1"

POD_NETWORK = {
    "cniVersion": "0.4.0",
    "name": "pods",
    "plugins": [
        {
            "type": "bridge",
            "bridge": "cni0",
            "ipam": {
                "type": "host-local",
                "ranges": [[{"subnet": "10.77.0.0/16", "rangeStart": "10.77.1.1"}]],
            },
        }
    ],
}

KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupsPerQOS": False,
    "clusterDNS": [NODE],
    "clusterDomain": "cluster.local",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "enforceNodeAllocatable": [],
    "evictionHard": {"memory.available": "0%"},
    "failCgroupV1": False,
    "failSwapOn": False,
    "imageGCHighThresholdPercent": 100,
    "makeIPTablesUtilChains": False,
    "oomScoreAdj": 0,
    "resolvConf": "",
    "volumePluginDir": "/var/lib/volume-plugins",
}

COREFILE = """.:53 {{
  bind {node}
  kubernetes cluster.local {{
    kubeconfig {home}/.kube/config
  }}
  cache 30
}}
"""


@contextmanager
def one_node_cluster(sandbox):
    with ExitStack() as daemons:

        def start(command):
            return sandbox.start(*command.split(), stack=daemons)

        def wait_for_log(log, *command):
            wait_for(lambda: sandbox.succeeds(*command), why=lambda: log.read_text("utf-8")[-3000:])

        configure(sandbox)
        start("etcd --data-dir=/var/lib/etcd")
        log = start(
            "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=pki"
            f" --token-auth-file=tokens.csv --advertise-address={NODE}"
            " --service-account-key-file=accounts.key --service-account-issuer=test"
            " --service-account-signing-key-file=accounts.key"
            " --service-cluster-ip-range=10.78.0.0/16 --kubelet-preferred-address-types=InternalIP"
        )
        wait_for_log(log, "kubectl", "get", "--raw=/readyz")
        start(
            "kube-controller-manager --kubeconfig=.kube/config --leader-elect=false"
            " --service-account-private-key-file=accounts.key --root-ca-file=pki/apiserver.crt"
            " --flex-volume-plugin-dir=/var/lib/volume-plugins"
        )
        start("kube-scheduler --kubeconfig=.kube/config --leader-elect=false")
        start("coredns -conf Corefile")
        log = start(f"kubelet --kubeconfig=.kube/config --config=kubelet.json --node-ip={NODE}")
        wait_for_log(log, "kubectl", "wait", "--for=condition=Ready", "node/sandbox")
        yield


def configure(sandbox):
    home, token = sandbox.home, secrets.token_hex()
    (home / "cni/pods.conflist").write_text(json.dumps(POD_NETWORK))
    (home / "kubelet.json").write_text(json.dumps(KUBELET))
    (home / "Corefile").write_text(COREFILE.format(node=NODE, home=home))
    (home / "tokens.csv").write_text(f'{token},admin,1,"system:masters"\n')
    sandbox.shell(f"""
        ip link add cni0 type bridge
        ip address add {NODE}/16 dev cni0
        ip link set cni0 up
        ip route add default dev cni0
        openssl genrsa -out accounts.key
        kubectl config set-cluster test --server=https://127.0.0.1:6443 --insecure-skip-tls-verify
        kubectl config set-credentials admin --token={token}
        kubectl config set-context test --cluster=test --user=admin
        kubectl config use-context test
    """)


class Namespace:
    """The current namespace of `kubectl`, which enforces the `restricted` Pod Security Standard."""

    def __init__(self, sandbox, name, stack):
        self._sandbox = sandbox
        self._name = name
        self._stack = stack
        self._log_files = {}
        self("create", "namespace", name)
        self("label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")
        self("config", "set-context", "--current", f"--namespace={name}")
        wait_for(lambda: sandbox.succeeds("kubectl", "get", "serviceaccount", "default"))
        stack.callback(self, "delete", "all", "--all", "--grace-period=1")

    def __call__(self, *arguments, stdin=""):
        return self._sandbox("kubectl", *arguments, stdin=stdin)

    def get(self, *arguments):
        return json.loads(self("get", *arguments, "--output=json"))

    def apply(self, *documents):
        listed = {"apiVersion": "v1", "kind": "List", "items": documents}
        self("apply", "--filename=-", stdin=json.dumps(listed))

    def pods(self, selector):
        return [pod["metadata"]["name"] for pod in self.get("pods", "-l", selector)["items"]]

    def keep_logs(self):
        """Open the logs of all containers, so that they stay readable after a pod is deleted."""
        for path in self._sandbox.path("/var/log/pods").glob(f"{self._name}_*/*/*.log"):
            if path not in self._log_files:
                self._log_files[path] = self._stack.enter_context(path.open(encoding="utf-8"))

    def logs(self):
        """Return the output of each pod that `keep_logs` has seen."""
        self.keep_logs()
        logs = {}
        for path, file in sorted(self._log_files.items()):
            _, pod, _ = path.parents[1].name.split("_")
            file.seek(0)
            logs[pod] = logs.get(pod, "") + "".join(map(without_header, file))
        return logs


def without_header(line):
    """A line of a container's log is `time stream tag text`. The tag P marks a part of a line."""
    if not line.endswith("\n"):  # it is being written
        return ""
    _, _, tag, text = line.split(" ", 3)
    return text.removesuffix("\n") if tag == "P" else text
