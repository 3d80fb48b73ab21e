"""Two Vault servers keep their secrets in keys, and choose the active one by a lock."""

import json

from servers import HOST, fetch


def start(h, port):
    """Starts a server, which takes the next port too."""
    storage = {"address": h.address, "session_ttl": "10s", "lock_wait_time": "2s"}
    settings = {
        "disable_mlock": True,
        "api_addr": f"http://{HOST}:{port}",
        "storage": {"consul": storage},
        "listener": {"tcp": {"address": f"{HOST}:{port}", "tls_disable": True}},
    }
    h.write(f"{port}.json", settings)
    h.deregister_at_end(f"vault:{HOST}:{port}")
    return h.start(f"vault-{port}", "vault", "server", "-config", f"{port}.json")


def run(h):
    first, second = h.port, h.port + 2

    def vault(port, line):
        h.environment["VAULT_ADDR"] = f"http://{HOST}:{port}"
        return h.call("vault", *line.split())

    # The checks poll over HTTP, because each start of the large `vault` command is expensive.
    def states():
        names = {200: "active", 429: "standby", 501: "new", 503: "sealed"}
        return [names.get(fetch(port, "/v1/sys/health")[0]) for port in (first, second)]

    def role():
        return states(), json.loads(h.page(first, "/v1/sys/leader")).get("active_time")

    def secret():
        return vault(second, "kv get kv/a") if json.loads(leader()).get("is_self") else leader()

    def leader():
        return h.page(second, "/v1/sys/leader")

    active = start(h, first)
    start(h, second)
    h.eventually("starts", ["new", "new"], states)
    keys = json.loads(vault(first, "operator init -key-shares 1 -key-threshold 1 -format json"))
    h.environment["VAULT_TOKEN"] = keys["root_token"]
    unseal = f"operator unseal {keys['unseal_keys_hex'][0]}"
    vault(first, unseal)
    h.eventually("active", ["active", "sealed"], states)
    vault(second, unseal)
    h.eventually("standby", ["active", "standby"], states)
    vault(first, "secrets enable kv")
    vault(first, "kv put kv/a b=written")
    h.eventually(
        "registers",
        [[first], [second]],
        lambda: [h.passing_ports("vault", tag) for tag in ("active", "standby")],
    )

    h.kill_leader_under_lock("kv/vault/core/lock", "vault", role)

    active.kill()
    h.eventually("fails over", "written", secret)
    h.eventually("moves its tag", [second], lambda: h.passing_ports("vault", "active"))
