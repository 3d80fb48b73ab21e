"""Patroni runs two PostgreSQL servers, and chooses the primary by a lock."""

import contextlib
import json
import os
import pwd
import signal

from servers import HOST


def start(h, name, port):
    """Starts Patroni at `port`, with PostgreSQL at the next port."""
    data = h.folder / name
    data.mkdir()
    options = {}
    # PostgreSQL refuses to run as root.
    if os.geteuid() == 0:
        nobody = pwd.getpwnam("nobody")
        os.chown(data, nobody.pw_uid, nobody.pw_gid)
        options = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
    api, database = f"{HOST}:{port}", f"{HOST}:{port + 1}"
    settings = {
        "scope": "pg",
        "name": name,
        "consul": {"host": h.address, "register_service": True, "service_check_interval": "1s"},
        "restapi": {"listen": api, "connect_address": api},
        # 20 s is the shortest TTL that Patroni accepts. It asks Consul for half of that.
        "bootstrap": {
            "dcs": {"ttl": 20, "loop_wait": 2, "retry_timeout": 8},
            "initdb": ["no-sync"],
        },
        "postgresql": {
            "listen": database,
            "connect_address": database,
            "data_dir": f"{data}/data",
            "pgpass": f"{data}/pgpass",
            "parameters": {"unix_socket_directories": "", "fsync": "off"},
            "basebackup": {"checkpoint": "fast"},
            "pg_hba": [f"host {kind} all {HOST}/32 trust" for kind in ("all", "replication")],
            "authentication": {
                "superuser": {"username": "postgres"},
                "replication": {"username": "copy", "password": "copy"},
            },
        },
    }
    h.write(f"{name}.yml", settings)
    h.deregister_at_end(f"pg/{name}")
    return h.start(name, "patroni", f"{name}.yml", **options)


def crash_postgres(h, name):
    """Stops a database at once. It would outlive its killed Patroni."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        pid = (h.folder / name / "data/postmaster.pid").read_text().split()[0]
        os.kill(int(pid), signal.SIGQUIT)


def run(h):
    first, second = h.port, h.port + 2

    def patronictl(line):
        return h.call("patronictl", "-c", "first.yml", *line.split())

    def role():
        # A demotion restarts the database, and a promotion begins a new timeline.
        status = json.loads(h.page(first, "/patroni"))
        return [status.get(field) for field in ("role", "timeline", "postmaster_start_time")]

    start(h, "first", first)
    h.eventually("first registers", [first + 1], lambda: h.passing_ports("pg"))
    patroni = start(h, "second", second)
    h.eventually("second registers", [first + 1, second + 1], lambda: h.passing_ports("pg"))
    h.eventually("list", "streaming", lambda: patronictl("list"))

    h.kill_leader_under_lock("kv/service/pg/leader", "pg", role)

    patronictl("switchover --force")
    h.eventually("switchover", [second + 1], lambda: h.passing_ports("pg", "primary"))
    h.eventually("follows", "streaming", lambda: patronictl("list"))
    patroni.kill()
    crash_postgres(h, "second")
    h.eventually("fails over", "first", lambda: h.page(h.api_port, "/v1/kv/service/pg/leader?raw"))
