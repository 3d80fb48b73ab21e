"""What the checks of every program need: its processes, Consul's API, and ways to wait."""

import contextlib
import json
import os
import subprocess
import sys
import time

from servers import HOST, NETWORK_ERRORS, Process, fetch

# Seconds for one check. The slowest, Vault's failover, takes about 40.
PATIENCE = 150
# Vault and Patroni ask for the shortest TTL, 10 s, and a session ends after twice its TTL. After
# this many seconds, a session that the new leader did not renew has ended.
SESSION_LIFETIME = 23


class Failure(Exception):
    pass


class Harness:
    """The run of one program, which may use ten ports from `port` on."""

    def __init__(self, name, home, folder, port, cluster):
        self.name, self.home, self.folder, self.port = name, home, folder, port
        self.kill_leader = cluster.kill_leader
        self.api_port = cluster.forwarder.port
        self.address = f"{HOST}:{self.api_port}"
        self.cleanup = contextlib.ExitStack()
        self.passed = 0
        self.environment = os.environ | {
            "PATH": f"{home}/bin:{os.environ['PATH']}",
            "CONSUL_HTTP_ADDR": self.address,
            "CHECKPOINT_DISABLE": "1",
        }
        folder.mkdir()

    def write(self, file, content):
        text = content if isinstance(content, str) else json.dumps(content, indent=2)
        (self.folder / file).write_text(text)

    def start(self, name, *command, **options):
        """Starts a process, which is stopped after the program's last check."""
        log = self.folder / f"{name}.log"
        process = Process(command, log, cwd=self.folder, env=self.environment, **options)
        self.cleanup.callback(process.stop)
        return process

    def call(self, *command, check=True):
        """Runs a command, and returns its output. With `check`, the command must succeed."""
        line = " ".join(command)
        options = {"cwd": self.folder, "env": self.environment, "timeout": PATIENCE}
        try:
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, text=True, **options
            )
        except subprocess.TimeoutExpired:
            raise Failure(f"`{line}` did not finish") from None
        with open(self.folder / "commands.log", "a") as log:
            log.write(f"$ {line}\n{done.stdout[-4000:]}{done.stderr}\n")
        if check and done.returncode:
            raise Failure(f"`{line}` failed: {(done.stdout + done.stderr)[-600:]}")
        return done.stdout

    def get(self, path):
        """Returns the JSON of an endpoint, or an empty list for a missing key."""
        status, text = fetch(self.api_port, f"/v1/{path}")
        if status not in (200, 404):
            raise Failure(f"GET {path} gave {status}: {text}")
        return json.loads(text) if status == 200 else []

    def put(self, path, body=""):
        body = body if isinstance(body, str) else json.dumps(body)
        status, text = fetch(self.api_port, f"/v1/{path}", "PUT", body)
        if status != 200:
            raise Failure(f"PUT {path} gave {status}: {text}")

    def deregister_at_end(self, service_id):
        """Leaves nothing for the next program to find. The instance may be gone by then."""
        path = f"/v1/agent/service/deregister/{service_id}"
        self.cleanup.callback(fetch, self.api_port, path, "PUT")

    def passing_ports(self, service, tag=None):
        entries = self.get(f"health/service/{service}?passing" + (f"&tag={tag}" if tag else ""))
        return sorted(entry["Service"]["Port"] for entry in entries)

    def page(self, port, path="/"):
        return fetch(port, path)[1]

    def check(self, name, holds, seen, remark=""):
        if not holds:
            raise Failure(f"{name}: saw {str(seen)[-600:]}")
        print(f"ok   {self.name}: {name}{remark}")
        self.passed += 1

    def contains(self, name, text, output):
        self.check(name, text in output, output)

    def eventually(self, name, expected, observe):
        """Waits until `observe` returns `expected`, or a text that contains it."""
        began = time.monotonic()
        while True:
            try:
                seen = observe()
                holds = expected in seen if isinstance(expected, str) else expected == seen
            except (Failure, *NETWORK_ERRORS) as error:
                seen, holds = error, False
            seconds = time.monotonic() - began
            if holds or seconds > PATIENCE:
                return self.check(name, holds, seen, f" ({seconds:.0f} s)" if seconds > 2 else "")
            time.sleep(0.5)

    def serve_web(self, service, tags=()):
        """Starts a web server at the first port, and registers it with the ID `web`."""
        self.write("index.html", "the web server")
        self.start("web", sys.executable, "-m", "http.server", "--bind", HOST, self.port)
        check = {"TTL": "10m", "Status": "passing"}
        instance = {"ID": "web", "Name": service, "Address": HOST, "Port": self.port}
        self.put("agent/service/register", instance | {"Tags": list(tags), "Check": check})
        self.deregister_at_end("web")

    def kill_leader_under_lock(self, key, service, role):
        """Checks that a change of leader goes unnoticed by the holder of the lock `key`.

        `role` returns what the program itself says about its leadership. Indexes are compared, so
        that a lock that was lost and regained, or a check that failed briefly, counts as changed.
        """

        def lock():
            return [(e.get("Session"), e["LockIndex"], e["ModifyIndex"]) for e in self.get(key)]

        def sessions():
            return sorted(session["ID"] for session in self.get("session/list"))

        def checks():
            found = self.get(f"health/checks/{service}")
            return sorted((c["CheckID"], c["Status"], c["ModifyIndex"]) for c in found)

        role_before, lock_before, checks_before = role(), lock(), checks()
        holder = lock_before[0][0] if lock_before else None
        if holder not in sessions() or not checks_before:
            raise Failure(f"no held lock or no checks before the kill: {lock_before}")
        self.kill_leader()
        time.sleep(SESSION_LIFETIME)
        for name, before, after in [
            ("its role", role_before, role()),
            ("its lock and its session", (lock_before, True), (lock(), holder in sessions())),
            ("its health checks", checks_before, checks()),
        ]:
            self.check(f"keeps {name} under a new leader", before == after, f"{before} -> {after}")
