"""What holds for all requests, and the endpoints that describe the server."""

import re
from urllib.parse import quote


def fresh(r):
    """Runs first, while nothing is registered."""
    r.ask("nodes", "GET catalog/nodes", view=lambda nodes: [node["Node"] for node in nodes])
    r.ask("own-service", "GET catalog/service/consul", view=len)
    for path in ["catalog/services", "agent/services", "agent/checks", "session/list"]:
        r.ask(path.replace("/", "-"), f"GET {path}")
    r.ask("keys", "GET kv/?keys")


def server(r):
    def address(text):
        return re.sub(r":\d+$", ":PORT", text)

    def shape(member):
        return {field: type(value).__name__ for field, value in member.items()}

    def config(body):
        return {field: body["Config"].get(field) for field in ("Datacenter", "NodeName", "Version")}

    r.ask("leader", "GET status/leader", view=address)
    r.ask("peers", "GET status/peers", view=lambda peers: list(map(address, peers)))
    r.ask("datacenters", "GET catalog/datacenters")
    # Most of these answers describe gossip and the agent's settings, which no client here reads.
    r.ask("self", "GET agent/self", view=config)
    r.ask("self-member", "GET agent/self", view=lambda body: shape(body.get("Member", {})))
    r.ask("members", "GET agent/members", view=lambda members: list(map(shape, members)))
    r.ask("members-alive", "GET agent/members", view=lambda found: [m["Status"] for m in found])


def requests(r):
    key = "kv/requests/a"
    r.prepare(f"PUT {key}", "1")
    for query in ["stale", "consistent", "stale&consistent", "dc=dc1", "dc=dc2", "dc=", "pretty"]:
        r.ask(f"read?{query}", f"GET {key}?{query}")
    for query in ["index=0&wait=1m", "index=x", "index=-1", "index=1&wait=5", "unknown=1"]:
        r.ask(f"read?{query}", f"GET {key}?{query}")
    for wait in ["15.0s", "5000ms", "1.4816431999206543s", "1h2m3s"]:
        r.ask(f"wait={wait}", f"GET {key}?index=1&wait={wait}")
    r.ask("write-in-dc2", f"PUT {key}?dc=dc2", "2")
    r.ask("catalog-in-dc2", "GET catalog/services?dc=dc2")
    r.ask("empty-token", f"GET {key}", headers={"X-Consul-Token": ""})
    r.ask("token-without-access-control", f"GET {key}", headers={"X-Consul-Token": "secret"})
    upgrade = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": ""}
    r.ask("upgrade", f"GET {key}", headers=upgrade)
    r.ask("chunked", f"PUT {key}", iter([b"in ", b"chunks"]))
    r.ask("chunked-value", f"GET {key}?raw")
    r.status("unknown-path", "GET nothing")
    for line in [f"POST {key}", "GET txn", "GET session/create", "PUT catalog/services"]:
        r.status(f"wrong-method-{line.replace(' ', '-')}", line)
    for path in ["txn", "session/create", "catalog/register", "agent/service/register"]:
        r.status(f"broken-json-{path}", f"PUT {path}", "{")
        r.status(f"wrong-type-{path}", f"PUT {path}", "7")
    r.status("broken-json-check", "PUT agent/check/register", "{")


def left_out(r):
    paths = ["query", "event/list", "connect/intentions", "config/service-defaults"]
    for path in [*paths, "coordinate/nodes", "operator/raft/configuration"]:
        r.status(path, f"GET {path}")


def filters(r):
    for number, fields in enumerate([{"Tags": ["a"], "Meta": {"xy": "1"}}, {"Port": 80}]):
        checks = [{"TTL": "1h", "Status": status} for status in ["passing", "warning"][number:]]
        service = {"Name": "filtered", "ID": f"f{number}", "Checks": checks}
        r.prepare("PUT agent/service/register", service | fields)
    for name, text in {
        "in": '"a" in Service.Tags',
        "not-in": "a not in Service.Tags",
        "key": "Service.Meta contains xy",
        "part": "`1` in Service.ID",
        "index": 'Service.Meta["xy"] == 1',
        "missing-unequal": 'Service.Meta.xy != "1"',
        "missing-equal": 'Service.Meta.xy == ""',
        "missing-matches": 'Service.Meta.xy matches "1"',
        "empty": "Service.Tags is empty and Node.Meta is not empty",
        "any-check": 'Checks.CheckID == "service:f0:2"',
        "any-other-check": "Checks.Status != warning",
        "no-check": "not Checks.Status == warning",
        "precedence": "Service.Port == 80 or Service.Port == 0 and Service.ID == x",
        "pattern": 'Service.ID not matches "^f[1-9]$"',
        "mesh": 'Service.Kind != "connect-proxy" and Service.Connect.Native == false',
    }.items():
        line = f"GET health/service/filtered?filter={quote(text)}"
        r.ask(name, line, view=lambda entries: [entry["Service"]["ID"] for entry in entries])
    r.status("misspelt", "GET catalog/nodes?filter=Nod+is+empty")
    r.ask("elsewhere", "GET catalog/datacenters?filter=Nod+is+empty")
    for number in range(2):
        r.prepare(f"PUT agent/service/deregister/f{number}")


def access_control(r):
    r.ask("tokens", "GET acl/tokens")
