"""Starts Jangada and the real Consul on loopback, for all scripts in this folder."""

import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
WORK = HERE.parents[2] / "target/consul-suites"
HOST = "127.0.0.1"
# Jangada names a caller's node after its address. Consul gets the same name for its own node.
NODE = "ip-127-0-0-1"
NETWORK_ERRORS = (OSError, http.client.HTTPException)


def install(name):
    """Installs a program unless that is done, and returns its folder."""
    if subprocess.run([HERE / "install", name]).returncode:
        sys.exit(f"cannot install {name}")
    return WORK / name


def begin_run(name):
    """Returns an empty folder for data and logs, which stays until the script's next run."""
    # Without a handler, SIGTERM would skip the cleanup and leave the servers running.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    folder = WORK / "runs" / name
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    return folder


def copy_binary(path, folder):
    """Copies Jangada's binary, because a build may replace it before a member restarts."""
    if not os.path.isfile(path):
        sys.exit(f"no such binary: {path}")
    return shutil.copy(path, folder / "jangada")


def fetch(port, path, method="GET", body=None, host=HOST):
    """Returns the status and the text of an HTTP response."""
    with contextlib.closing(http.client.HTTPConnection(host, port, timeout=20)) as connection:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, response.read().decode(errors="replace")


def wait_for(what, condition, seconds=60):
    """Returns the first true result of `condition`. A network error counts as false."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with contextlib.suppress(*NETWORK_ERRORS):
            if result := condition():
                return result
        time.sleep(0.1)
    raise TimeoutError(f"waited {seconds} s for {what}")


class Process:
    """A program in the background, whose output is appended to a log."""

    def __init__(self, command, log, **options):
        self.log = log
        with open(log, "ab") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            self.child = subprocess.Popen(list(map(str, command)), **streams, **options)

    def require_running(self):
        if self.child.poll() is not None:
            sys.exit(f"{self.log.read_text()[-1000:]}\nthe program has exited: see {self.log}")

    def kill(self):
        self.child.kill()
        self.child.wait()

    def stop(self):
        self.child.terminate()
        try:
            self.child.wait(30)
        except subprocess.TimeoutExpired:
            self.kill()


class Server:
    """One server. It uses at most ten ports, from `port` on."""

    def __init__(self, name, folder, port):
        self.name = name
        self.data = folder / name
        self.log = folder / f"{name}.log"
        self.http_port, self.dns_port = port, port + 1
        self.command = self.process = None

    def start(self):
        self.process = Process(self.command, self.log)

    def is_ready(self):
        raise NotImplementedError

    def wait_until_ready(self):
        def ready():
            self.process.require_running()
            return self.is_ready()

        wait_for(f"{self.name} to be ready: see {self.log}", ready)

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.process.kill()


class Consul(Server):
    """A single Consul server with its data on disk. `settings` add to its configuration."""

    # The shortest timers of Raft, with which a single server elects itself in a second or two.
    QUICK_START = {"performance": {"raft_multiplier": 1}}

    def __init__(self, name, folder, port, **settings):
        super().__init__(name, folder, port)
        ports = {"http": port, "dns": port + 1, "server": port + 2}
        ports |= {"serf_lan": port + 3, "serf_wan": port + 4}
        settings |= {"server": True, "bootstrap_expect": 1, "node_name": NODE, "ports": ports}
        settings |= {"bind_addr": HOST, "data_dir": str(self.data), "disable_update_check": True}
        file = folder / f"{name}.json"
        file.write_text(json.dumps(settings))
        self.command = [install("consul") / "bin/consul", "agent", "-config-file", file]

    def is_ready(self):
        # The agent adds its tagged addresses to its node last, which would wake queries later.
        return "lan_ipv4" in fetch(self.http_port, "/v1/catalog/nodes")[1]


class Member(Server):
    """A member of Jangada. `cluster` maps the name of each member to its first port."""

    def __init__(self, binary, name, folder, cluster):
        port = cluster[name]
        super().__init__(name, folder, port)
        self.etcd_port = port + 2
        client_url = f"http://{HOST}:{self.etcd_port}"
        peer_urls = {member: f"http://{HOST}:{first + 3}" for member, first in cluster.items()}
        self.command = [
            *[binary, "server", "--name", name, "--data-dir", self.data],
            *["--listen-client-urls", client_url, "--advertise-client-urls", client_url],
            *["--listen-peer-urls", peer_urls[name]],
            *["--initial-advertise-peer-urls", peer_urls[name]],
            *["--initial-cluster", ",".join(map("=".join, peer_urls.items()))],
            *["--listen-consul-urls", f"http://{HOST}:{self.http_port}"],
            *["--listen-consul-dns", f"{HOST}:{self.dns_port}"],
            *["--consul-check-networks", "127.0.0.0/8"],
        ]

    def is_ready(self):
        return fetch(self.etcd_port, "/health")[0] == 200

    def is_leader(self):
        return "\netcd_server_is_leader 1" in fetch(self.etcd_port, "/metrics")[1]


def find_leader(members):
    return wait_for("a leader", lambda: next(filter(Member.is_leader, members), None))


class Forwarder:
    """Forwards TCP connections to one server, and to the next once that one refuses them."""

    def __init__(self, port, targets):
        self.port = port
        self.targets = targets
        self.current = targets[0]
        self.upstreams = set()
        self.listener = socket.create_server((HOST, port))
        threading.Thread(target=self.accept, daemon=True).start()

    def cut_connections(self):
        for upstream in list(self.upstreams):
            with contextlib.suppress(OSError):
                upstream.shutdown(socket.SHUT_RDWR)

    def accept(self):
        while True:
            client, _ = self.listener.accept()
            threading.Thread(target=self.serve, args=[client], daemon=True).start()

    def connect(self):
        for port in [self.current, *self.targets]:
            with contextlib.suppress(OSError):
                upstream = socket.create_connection((HOST, port))
                self.current = port
                return upstream
        return None

    def serve(self, client):
        with client:
            if upstream := self.connect():
                with upstream:
                    self.upstreams.add(upstream)
                    requests = threading.Thread(target=self.copy, args=[client, upstream])
                    requests.daemon = True
                    requests.start()
                    self.copy(upstream, client)
                    requests.join()
                    self.upstreams.remove(upstream)

    @staticmethod
    def copy(source, sink):
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                sink.sendall(data)
        # A killed process may close its listener last. The pause keeps a client that retries at
        # once from reaching that listener, and from losing its only retry there.
        time.sleep(0.1)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)
