"""The test machine: commands, an S3 server, and a Kubernetes of one node with a real kubelet.

Everything runs in the namespaces and the working directory that `run` has prepared.
"""

import contextlib
import hashlib
import json
import os
import subprocess
import time
from pathlib import Path

WORK = Path.cwd()
# Ends a test that hangs. It is far above what a step needs.
WAIT_SECONDS = 300
# This machine's address on the pods' network.
HOST = "10.244.0.1"
# The kubelet would set these for the whole machine, unless it reads that they are set already.
TUNABLES = {"vm/overcommit_memory": 1, "vm/panic_on_oom": 0, "kernel/panic": 10}
TUNABLES |= {"kernel/panic_on_oops": 1, "kernel/keys/root_maxkeys": 1000000}
TUNABLES |= {"kernel/keys/root_maxbytes": 25000000}
# The cgroup below which containerd puts the containers.
CONTAINERS = "k8s.io"
# The programs that must run until the end, by name.
daemons = {}


def sh(line, input=None):
    """Runs a shell command that must succeed, and returns its standard output."""
    command = ["bash", "-euo", "pipefail", "-c", line]
    done = subprocess.run(command, input=input, capture_output=True, text=True)
    assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
    return done.stdout.strip()


def until(attempt):
    """Repeats `attempt` until it returns something true."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            assert (result := attempt()), "the condition is still false"
            return result
        except (AssertionError, OSError):
            if deadline < time.monotonic():
                raise
        ended = [name for name, process in daemons.items() if process.poll() is not None]
        assert not ended, f"{ended} have ended"
        time.sleep(0.2)


def start(name, line):
    with open(f"{name}.log", "ab") as log:
        return subprocess.Popen(["bash", "-c", f"exec {line}"], stdout=log, stderr=log)


def start_daemon(name, line):
    daemons[name] = start(name, line)


def apply(*objects):
    sh("kubectl apply -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def prepare():
    """Gives the namespaces a network, and private copies of the directories that programs use."""
    assert os.getppid() == 1, "these checks change mounts and networks; use lab/suites/chart/run"
    sh(
        f"""hostname node
        ip link set lo up
        ip link add pods up type bridge
        ip address add {HOST}/24 dev pods
        ip route add default via {HOST}
        tar -xzf release/image-root-*.tar.gz usr/local/bin
        for folder in /run /var/lib /var/log; do mount -t tmpfs tmpfs $folder; done
        mount --make-rshared /
        echo 'nameserver {HOST}' > resolv.conf; mount --bind resolv.conf /etc/resolv.conf"""
    )
    os.environ |= {"HOME": str(WORK), "KUBECONFIG": str(WORK / "kubeconfig")}
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]


class S3:
    """SeaweedFS, with one bucket."""

    URL = "s3://backups"
    VARIABLES = {
        "AWS_ACCESS_KEY_ID": "tester",
        "AWS_SECRET_ACCESS_KEY": "only-for-this-test",
        "AWS_ENDPOINT": f"http://{HOST}:8333",
        "AWS_ALLOW_HTTP": "true",
    }

    def __init__(self):
        os.environ |= self.VARIABLES
        sh("mkdir s3")
        self.start()
        until(lambda: "backups" in self.shell("s3.bucket.create -name backups\ns3.bucket.list"))
        until(lambda: sh(f"jangada snapshot list {self.URL}") == "")

    def start(self):
        limits = "-volume.max=100 -master.volumeSizeLimitMB=256 -master.telemetry=false"
        self.process = start("s3", f"weed server -s3 -ip={HOST} -dir=s3 {limits}")

    def kill(self):
        self.process.kill()
        self.process.wait()

    def shell(self, commands):
        return sh(f"timeout 20 weed shell -master={HOST}:9333", commands + "\n")


@contextlib.contextmanager
def kubernetes():
    """Runs Kubernetes, whose own store is Jangada too. There is no proxy for Services."""
    for name, value in TUNABLES.items():
        sh(f"echo {value} > {Path(name).name}; mount --bind {Path(name).name} /proc/sys/{name}")
    start_control_plane()
    start_node()
    try:
        yield
    finally:
        daemons.pop("kubelet").kill()
        tasks = f"ctr --namespace {CONTAINERS} tasks"
        sh(f"{tasks} list --quiet | xargs --no-run-if-empty {tasks} delete --force || true")
        sh(f"rmdir /sys/fs/cgroup/{{,*/}}{CONTAINERS}/{{*/,}} || true")


def start_control_plane():
    sh(
        f"""jangada cert ca; jangada cert member api --hosts {HOST}
        openssl genrsa -out accounts.pem 2048
        echo 'tester,tester,0,system:masters' > tokens
        kubectl config set-cluster c --server https://{HOST}:6443 \
            --certificate-authority certs/ca.pem
        kubectl config set-credentials u --token tester
        kubectl config set-context c --cluster c --user u; kubectl config use-context c"""
    )
    start_daemon("store", "jangada server --data-dir store")
    key = "accounts.pem"
    start_daemon(
        "apiserver",
        f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {HOST} \
            --tls-cert-file certs/api-server.pem --tls-private-key-file certs/api-server-key.pem \
            --service-account-key-file {key} --service-account-signing-key-file {key} \
            --service-account-issuer test --token-auth-file tokens \
            --service-cluster-ip-range 10.96.0.0/24 --kubelet-preferred-address-types InternalIP""",
    )
    until(lambda: sh("kubectl get --raw /readyz"))
    for name in ["kube-controller-manager", "kube-scheduler"]:
        start_daemon(name, f"{name} --kubeconfig kubeconfig --leader-elect=false --secure-port 0")
    Path("Corefile").write_text(
        f".:53 {{\n bind {HOST}\n kubernetes cluster.local {{\n kubeconfig kubeconfig c\n}}\n}}\n"
    )
    start_daemon("coredns", "coredns")


def start_node():
    Path("cni").mkdir()
    ipam = {"type": "host-local", "subnet": f"{HOST[:-1]}0/24", "rangeStart": f"{HOST}0"}
    bridge = {"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "bridge": "pods"}
    Path("cni/pods.conf").write_text(json.dumps(bridge | {"ipam": ipam}))
    Path("containerd.toml").write_text(
        f"""version = 2
        root = "{WORK}/containerd"
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "localhost/pause:1"
        restrict_oom_score_adj = true
        disable_apparmor = true
        cni = {{bin_dir = "{WORK}/debian/usr/lib/cni", conf_dir = "{WORK}/cni"}}
        """
    )
    start_daemon("containerd", "containerd --config containerd.toml")
    until(lambda: sh("ctr version"))
    version = json.loads(sh("jangada version --output json"))["jangada_version"]
    sh("gzip -dc release/image-root-*.tar.gz > jangada.tar")
    sh("tar -cf pause.tar -C debian bin/busybox")
    load_image(f"localhost/jangada:{version}", "jangada.tar", ["/usr/local/bin/etcd"])
    load_image("localhost/pause:1", "pause.tar", ["/bin/busybox", "sleep", "inf"])
    settings = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [HOST],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "failSwapOn": False,
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "evictionHard": {"nodefs.available": "0%", "imagefs.available": "0%"},
        "imageGCHighThresholdPercent": 100,
        # A changed ConfigMap reaches the pods in this time, and not only after a minute.
        "syncFrequency": "5s",
    }
    Path("kubelet.json").write_text(json.dumps(settings))
    flags = f"--config kubelet.json --kubeconfig kubeconfig --root-dir {WORK}/kubelet"
    start_daemon("kubelet", f"kubelet {flags} --node-ip {HOST}")
    until(lambda: sh("kubectl wait node/node --for condition=Ready"))
    apply(*map(volume, range(30)))


def load_image(name, layer, command):
    """Imports an image of one layer. packaging/test builds the real one from the same files."""
    digest = hashlib.sha256(Path(layer).read_bytes()).hexdigest()
    config = {"os": "linux", "architecture": sh("dpkg --print-architecture")}
    config["config"] = {"Cmd": command, "Env": ["PATH=/usr/local/bin"]}
    config["rootfs"] = {"type": "layers", "diff_ids": [f"sha256:{digest}"]}
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": [layer]}]
    Path("config.json").write_text(json.dumps(config))
    Path("manifest.json").write_text(json.dumps(manifest))
    sh(f"tar -c manifest.json config.json {layer} | ctr --namespace {CONTAINERS} images import -")


def volume(number):
    """An empty volume. No claim gets one that an earlier claim has had."""
    folder = WORK / f"volumes/{number}"
    folder.mkdir(parents=True)
    node = {"key": "kubernetes.io/hostname", "operator": "Exists"}
    spec = {"capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"]}
    spec["local"] = {"path": str(folder)}
    spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [{"matchExpressions": [node]}]}}
    metadata = {"name": f"volume-{number}"}
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}
