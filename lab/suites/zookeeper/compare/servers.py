"""Starts and stops servers. A program is the word `zookeeper`, or the path of Jangada's binary."""

import contextlib
import ctypes
import functools
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from client import DAY_MS, SUPER, Connection, Failure, add_auth, digest

REAL = "zookeeper"
PROPERTIES = {
    "extendedTypesEnabled": "true",
    "enforceQuota": "true",
    "DigestAuthenticationProvider.superDigest": digest(SUPER),
}
# With its cache of responses, ZooKeeper returns old contents of a quota's `zookeeper_stats`,
# because that node changes while its Stat does not. No test here needs the disk to be flushed.
REAL_PROPERTIES = {"maxResponseCacheSize": "0", "forceSync": "no"}
PR_SET_PDEATHSIG = 1
prctl = ctypes.CDLL(None).prctl
ports_given = set()


def free_port():
    """Returns a free port below those that the kernel gives to outgoing connections."""
    while True:
        port = random.randrange(15_000, 32_000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("", port))
            if port not in ports_given:
                ports_given.add(port)
                return port


@functools.cache
def install_zookeeper(suites, version):
    """Installs Apache ZooKeeper in the folder `suites`, and returns the script that starts it."""
    installer = Path(__file__).resolve().parents[1] / "install-zookeeper"
    subprocess.run([installer, suites, version], check=True)
    return suites / (f"zookeeper-{version}" if version else "zookeeper") / "zkServer.sh"


class Server:
    """A `zoo.cfg` and a data directory, on which either program can run."""

    def __init__(self, suites, home, settings=None, version=""):
        self.suites, self.home, self.process = Path(suites).resolve(), home, None
        self.port, self.data, self.version = free_port(), home / "data", version
        self.data.mkdir(parents=True)
        settings = {
            "tickTime": 2000, "dataDir": self.data, "clientPort": self.port,
            "clientPortAddress": "127.0.0.1", "maxClientCnxns": 0, "admin.enableServer": "false",
            **(settings or {}),
        }
        (home / "zoo.cfg").write_text("".join(f"{k}={v}\n" for k, v in settings.items()))

    def start(self, program, jvm=None):
        if program == REAL:
            script = install_zookeeper(self.suites, self.version)
            properties = PROPERTIES | REAL_PROPERTIES
        else:
            script, properties = self.home / "zkServer.sh", PROPERTIES
            script.unlink(missing_ok=True)
            script.symlink_to(Path(program).resolve(strict=True))
        flags = [f"-Dzookeeper.{name}={value}" for name, value in properties.items()]
        flags.append(f"-Dznode.container.checkIntervalMs={DAY_MS}")
        env = ({"ZK_JVM": jvm} if jvm else {}) | os.environ | {"SERVER_JVMFLAGS": " ".join(flags)}
        with open(self.home / "server.log", "ab") as log:
            self.process = subprocess.Popen(
                [script, "start-foreground", self.home / "zoo.cfg"],
                cwd=self.home, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                # The server must end even if the test is killed.
                preexec_fn=lambda: prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL)),
            )

    def wait(self, seconds=180):
        """Waits until the server serves clients. It opens no session, which would take a zxid."""
        deadline = time.monotonic() + seconds
        while self.process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                with socket.create_connection(("127.0.0.1", self.port), 2) as probe:
                    probe.sendall(b"srvr")
                    if b"Mode:" in probe.makefile("rb").read():
                        return
            time.sleep(0.1)
        log = (self.home / "server.log").read_text(errors="replace")
        raise Failure(f"server did not start in {self.home}; its log ends with\n{log[-2000:]}")

    def superuser(self):
        """Returns a new session that passes every ACL."""
        connection = Connection(self.port)
        connection.must(add_auth(SUPER))
        return connection

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()


def start_all(servers, program, jvm=None):
    for server in servers:
        server.start(program, jvm)
    for server in servers:
        server.wait()


def kill_all(servers):
    """Kills the servers together, so that none of them sees an election."""
    for server in servers:
        server.process.kill()
    for server in servers:
        server.kill()


def run(test, seconds):
    """Calls `test` with a temporary directory, which is kept only if the test fails."""

    def stop(number, _frame):
        sys.exit(f"FAILED: {'out of time' if number == signal.SIGALRM else 'terminated'}")

    signal.signal(signal.SIGALRM, stop)
    signal.signal(signal.SIGTERM, stop)
    signal.alarm(seconds)
    sys.stdout.reconfigure(line_buffering=True)
    work = Path(tempfile.mkdtemp(prefix="zookeeper-compare-"))
    try:
        test(work)
    except (Failure, OSError) as error:
        sys.exit(f"FAILED: {error}\nThe servers' logs and data are in {work}")
    shutil.rmtree(work)
    print("ok")
