"""Members and hosts in network namespaces, which a bridge joins."""

import json
import secrets
import socket
import struct
import subprocess
import time

from servers import Process, fetch, wait_for

SUBNET = "10.77.0"


def sh(line):
    subprocess.run(["sh", "-ec", line], check=True)


def expect(what, condition, seconds=30):
    began = time.monotonic()
    wait_for(what, condition, seconds)
    print(f"ok   {what} ({time.monotonic() - began:.0f} s)")


class Machine:
    def __init__(self, name, number, folder):
        self.name, self.address, self.folder = name, f"{SUBNET}.{number}", folder / name
        self.folder.mkdir()
        self.enter = ["ip", "netns", "exec", name, "unshare", "--uts"]
        self.enter += ["sh", "-c", 'hostname "$0" && exec "$@"', name]
        sh(f"""
            ip netns add {name}
            ip link add {name} up master switch type veth peer name eth0 netns {name}
            ip -n {name} address add {self.address}/24 dev eth0
            ip -n {name} link set eth0 up
            ip -n {name} link set lo up
            ip -n {name} route add default via {SUBNET}.254
            echo {self.address} {name} >>/etc/hosts
        """)

    def start(self, log, *command, **options):
        return Process(
            [*self.enter, *command], self.folder / f"{log}.log", cwd=self.folder, **options
        )

    def run(self, *command, check=True, **options):
        options |= {"cwd": self.folder, "stdout": subprocess.PIPE, "text": True, "timeout": 120}
        return subprocess.run([*self.enter, *command], check=check, **options).stdout

    def put(self, path, body, server="localhost"):
        """Sends a request from this machine."""
        curl = ["curl", "-sS", "--fail", "--noproxy", "*", "-X", "PUT", "-d", json.dumps(body)]
        return json.loads(self.run(*curl, f"{server}:8500/v1/{path}") or "null")

    def get(self, path, port=8500):
        """Returns the JSON of an endpoint on this machine, or an empty list after an error."""
        status, text = fetch(port, f"/v1/{path}", host=self.address)
        return json.loads(text) if status == 200 else []

    def metric(self, name):
        lines = fetch(2379, "/metrics", host=self.address)[1].splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))

    def resolve(self, service):
        """Returns the addresses that DNS on this machine gives for a service."""
        name = bytes([len(service)]) + service.encode() + b"\7service\6consul\0"
        query = struct.pack("!6H", 7, 0, 1, 0, 0, 0) + name + struct.pack("!2H", 1, 1)
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.settimeout(4)
            udp.sendto(query, (self.address, 8600))
            response = udp.recv(512)
        ends = (len(query) + 16 * (at + 1) for at in range(response[7]))
        return {socket.inet_ntoa(response[end - 4 : end]) for end in ends}

    def unplug(self):
        sh(f"ip link set {self.name} nomaster")

    def plug_in(self):
        sh(f"ip link set {self.name} master switch")


class Network:
    """The two `hosts` have agents, and `bare` has none."""

    def __init__(self, binary, folder):
        self.binary, self.folder = binary, folder
        sh(f"""
            mount -t tmpfs none /run
            echo 127.0.0.1 localhost >/run/hosts
            mount --bind /run/hosts /etc/hosts
            ip link set lo up
            ip link add switch up type bridge
            ip address add {SUBNET}.254/24 dev switch
        """)
        self.members = [Machine(f"member{n}", n, folder) for n in (1, 2, 3)]
        *self.hosts, self.bare = [Machine(f"host{n}", 10 + n, folder) for n in (1, 2, 3)]
        self.endpoints = ",".join(member.address for member in self.members)
        (folder / "secret").write_text(secrets.token_hex())
        self.start_members("data")
        for host in self.hosts:
            self.start_agent(host)

    def start_members(self, data, *flags):
        cluster = ",".join(f"{it.name}=http://{it.address}:2380" for it in self.members)
        for member in self.members:
            url = f"http://{member.address}"
            line = f"""
                server --name {member.name} --data-dir {data} --initial-cluster {cluster}
                --listen-client-urls {url}:2379 --advertise-client-urls {url}:2379
                --listen-peer-urls {url}:2380 --initial-advertise-peer-urls {url}:2380
                --listen-consul-urls {url}:8500 --listen-consul-dns 0.0.0.0:8600
                --consul-check-networks {SUBNET}.0/24 --initial-cluster-state auto
                --cluster-secret-file ../secret
            """
            member.server = member.start("server", self.binary, *line.split(), *flags)
        init = f"init --endpoints {self.endpoints} --cluster-secret-file ../secret --allow-existing"
        self.members[0].run(self.binary, *init.split())
        wait_for("the members", lambda: all(it.get("status/leader") for it in self.members))

    def start_agent(self, host):
        line = f"agent --endpoints {self.endpoints} --data-dir agent"
        line += " --listen-http 0.0.0.0:8500 --listen-dns 0.0.0.0:8600"
        host.agent = host.start("agent", self.binary, *line.split())
        wait_for(f"the agent of {host.name}", lambda: host.get("agent/self"))

    def leader(self):
        leaders = lambda: [it for it in self.members if it.metric("etcd_server_is_leader")]
        return wait_for("a leader", leaders)[0]
