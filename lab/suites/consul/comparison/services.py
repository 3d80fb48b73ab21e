"""Services and checks at the agent, the catalog, and health queries."""

from servers import NODE

REGISTER = "PUT agent/service/register"
TTL = {"TTL": "10m"}
PASSING = TTL | {"Status": "passing"}


def instances(entries):
    return [f"{entry['Node']['Node']}/{entry['Service']['ID']}" for entry in entries]


def statuses(checks):
    return {check["CheckID"]: check["Status"] for check in checks}


def only(*names):
    """Returns a view of a map with just these keys, for lists that other scenarios add to."""
    return lambda found: {name: found[name] for name in names if name in found}


def agent(r):
    full = {"ID": "web:1/a", "Name": "Web", "Tags": ["b", "A"], "Address": "127.0.0.2", "Port": 80}
    full |= {"Meta": {"k": "v"}, "Weights": {"Passing": 5, "Warning": 2}}
    full |= {"Check": PASSING | {"Notes": "a note"}}
    r.ask("register-full", REGISTER, full)
    r.ask("register-minimal", REGISTER, {"Name": "bare"})
    r.ask("register-lower-case", REGISTER, {"name": "low", "port": 1, "enable_tag_override": True})
    nulls = dict.fromkeys(["ID", "Tags", "Meta", "Checks", "Weights", "Address"])
    r.ask("register-nulls", REGISTER, nulls | {"Name": "nulls", "Check": {}})
    r.ask("register-two-checks", REGISTER, {"ID": "web2", "Name": "Web", "Checks": [TTL, PASSING]})
    r.ask("services", "GET agent/services")
    r.ask("checks", "GET agent/checks")
    # The hash is one of Go's data structures, so only its presence counts.
    r.ask("service", "GET agent/service/web:1/a", view=lambda b: b | hashed(b))
    r.ask("catalog-services", "GET catalog/services", view=sorted_tags)
    for path in ["catalog/service/web", "health/service/WEB", "health/checks/Web"]:
        r.ask(path, f"GET {path}")
    for path in ["catalog/service/bare", "health/service/bare", "catalog/nodes"]:
        r.ask(path, f"GET {path}")
    r.ask("health/node", f"GET health/node/{NODE}")
    r.ask("catalog/node", f"GET catalog/node/{NODE}")
    for query in ["passing", "passing=false", "passing=1", "tag=a", "tag=a&tag=b", "tag=a&tag=c"]:
        r.ask(f"health?{query}", f"GET health/service/web?{query}", view=instances)
    r.ask("health?passing=x", "GET health/service/web?passing=x")
    r.ask("catalog?tag=B", "GET catalog/service/web?tag=B", view=len)
    for state in ["any", "passing", "warning", "critical"]:
        r.ask(f"state-{state}", f"GET health/state/{state}", view=statuses)
    for path in ["catalog/service", "catalog/node", "health/service", "health/checks"]:
        r.ask(f"unknown-{path}", f"GET {path}/nothing")
        r.ask(f"no-name-{path}", f"GET {path}/")
    for path in ["health/node", "agent/service", "agent/health/service/id"]:
        r.ask(f"unknown-{path}", f"GET {path}/nothing")
    r.ask("unknown-agent/health/service/name", "GET agent/health/service/name/nothing")
    for name, body in {
        "no-name": {"ID": "x"},
        "bad-status": {"Name": "x", "Check": TTL | {"Status": "fine"}},
        "no-interval": {"Name": "x", "Check": {"TCP": "127.0.0.1:1"}},
        "bad-weights": {"Name": "x", "Weights": {"Passing": 0, "Warning": 1}},
        "any-address": {"Name": "x", "Address": "0.0.0.0"},
    }.items():
        r.ask(name, REGISTER, body)
    r.status("unknown-field", REGISTER, {"Name": "x", "Colour": "red"})
    r.status("script-check", REGISTER, {"Name": "x", "Check": {"Args": ["true"], "Interval": "1s"}})
    r.call("PUT agent/service/deregister/x")
    for service in ["web:1/a", "web2", "bare", "low", "nulls"]:
        r.ask(f"deregister-{service}", f"PUT agent/service/deregister/{service}")
    r.ask("deregister-unknown", "PUT agent/service/deregister/nothing")
    r.ask("no-services-left", "GET agent/services")
    r.ask("no-checks-left", "GET agent/checks")


def hashed(service):
    return {"ContentHash": "present"} if "ContentHash" in service else {}


def sorted_tags(services):
    """Consul collects a service's tags in a map, and so returns them in any order."""
    return {name: sorted(tags) for name, tags in services.items()}


def heartbeats(r):
    def change(name, line, body=None):
        r.ask(name, line, body)
        r.ask(f"{name}.health", "GET health/checks/beat")

    def at_agent(name):
        r.ask(name, "GET agent/checks", view=lambda checks: [c["Output"] for c in checks.values()])

    r.prepare(REGISTER, {"Name": "beat"})
    check = TTL | {"ID": "beat:1", "Name": "Beat", "ServiceID": "beat"}
    change("register", "PUT agent/check/register", check)
    for verb in ["pass", "warn", "fail"]:
        change(verb, f"PUT agent/check/{verb}/beat:1?note={verb}+note")
        r.ask(f"{verb}.by-id", "GET agent/health/service/id/beat")
        r.ask(f"{verb}.as-text", "GET agent/health/service/name/beat?format=text")
        r.ask(f"{verb}.passing", "GET health/service/beat?passing", view=len)
    change("update", "PUT agent/check/update/beat:1", {"Status": "passing", "Output": "old"})
    r.ask("by-name", "GET agent/health/service/name/beat")
    change("output-only", "PUT agent/check/update/beat:1", {"status": "passing", "output": "new"})
    at_agent("output-only.agent")
    r.ask("bad-status", "PUT agent/check/update/beat:1", {"Status": "fine"})
    r.ask("unknown-pass", "PUT agent/check/pass/nothing")
    r.ask("unknown-update", "PUT agent/check/update/nothing", {"Status": "passing"})
    r.ask("unknown-deregister", "PUT agent/check/deregister/nothing")
    r.ask("unknown-service", "PUT agent/check/register", check | {"ServiceID": "nothing"})
    r.ask("no-name", "PUT agent/check/register", TTL)
    r.ask("no-kind", "PUT agent/check/register", {"Name": "x"})
    change("deregister", "PUT agent/check/deregister/beat:1")

    r.ask("node-check", "PUT agent/check/register", TTL | {"Name": "disk"})
    r.ask("node-check.health", "GET health/service/beat", view=lambda found: found[0]["Checks"])
    r.ask("node-check.passing", "GET health/service/beat?passing")
    r.prepare("PUT agent/check/deregister/disk")
    r.prepare("PUT agent/service/deregister/beat")


def maintenance(r):
    def change(name, line, body=None):
        r.ask(name, line, body)
        r.ask(f"{name}.checks", "GET health/checks/m", view=statuses)

    one, two = TTL | {"CheckID": "one"}, TTL | {"CheckID": "two"}
    service, replace = {"Name": "m", "Check": one}, f"{REGISTER}?replace-existing-checks=true"
    switch = "PUT agent/service/maintenance"
    r.prepare(REGISTER, {"Name": "m", "Checks": [one, two]})
    r.prepare("PUT agent/check/pass/one")
    change("register-again", REGISTER, service)
    change("replace-checks", replace, service)
    r.ask("enable", f"{switch}/m?enable=true&reason=repairs")
    r.ask("enable.checks", "GET health/checks/m")
    r.ask("enable.passing", "GET health/service/m?passing")
    r.ask("enable.as-text", "GET agent/health/service/id/m?format=text")
    change("register-in-maintenance", REGISTER, service)
    change("disable", f"{switch}/m?enable=false")
    change("disable-again", f"{switch}/m?enable=false")
    r.prepare(f"{switch}/m?enable=true")
    r.ask("default-reason", "GET health/checks/m", view=lambda found: [c["Notes"] for c in found])
    change("replace-in-maintenance", replace, service)
    r.ask("no-switch", f"{switch}/m")
    r.ask("bad-switch", f"{switch}/m?enable=x")
    r.ask("unknown", f"{switch}/nothing?enable=true")
    r.prepare("PUT agent/service/deregister/m")


def catalog(r):
    def change(name, verb, body):
        r.ask(name, f"PUT catalog/{verb}", body)
        r.ask(f"{name}.health", "GET health/service/db")

    one, two = {"Node": "one", "Address": "127.0.1.1"}, {"Node": "two", "Address": "127.0.1.2"}
    service = {"Service": "db", "ID": "db1", "Port": 5432, "Tags": ["primary"]}
    check = {"CheckID": "alive", "Name": "Alive", "ServiceID": "db1", "Status": "passing"}
    r.ask("node", "PUT catalog/register", one | {"NodeMeta": {"rack": "a"}})
    r.ask("node.read", "GET catalog/node/one")
    change("service", "register", one | {"Service": service, "Check": check})
    change("equal", "register", one | {"Service": service, "Check": check})
    change("same-id-elsewhere", "register", two | {"Service": service})
    change("check-only", "register", one | {"Check": check | {"Status": "warning", "Output": "o"}})
    change("node-check", "register", two | {"Checks": [{"Name": "disk"}]})
    change("new-address", "register", two | {"Address": "127.0.1.3"})
    change("skip-node-update", "register", two | {"SkipNodeUpdate": True, "Service": service})
    change("new-port", "register", one | {"Service": service | {"Port": 5433}})
    for path in ["catalog/service/db", "catalog/node/one", "health/node/two", "health/checks/db"]:
        r.ask(path, f"GET {path}")
    r.ask("nodes", "GET catalog/nodes", view=lambda nodes: [n for n in nodes if n["Node"] != NODE])
    r.ask("not-at-the-agent", "GET agent/services", view=only("db1"))
    for name, body in {
        "no-node": {"Address": "127.0.1.1"},
        "no-address": {"Node": "three"},
        "no-service-name": one | {"Service": {"ID": "x"}},
        "check-of-unknown-service": one | {"Check": check | {"ServiceID": "nothing"}},
    }.items():
        r.ask(name, "PUT catalog/register", body)
    change("deregister-check", "deregister", {"Node": "one", "CheckID": "alive"})
    change("deregister-service", "deregister", {"Node": "one", "ServiceID": "db1"})
    change("deregister-node", "deregister", {"Node": "two"})
    r.ask("node-outlives-services", "GET catalog/node/one")
    r.ask("checks-end-with-node", "GET health/node/two")
    r.ask("deregister-unknown", "PUT catalog/deregister", {"Node": "nothing"})
    r.ask("deregister-no-node", "PUT catalog/deregister", {})
    r.prepare("PUT catalog/deregister", {"Node": "one"})


def service_queries(r):
    service, health = {"Name": "q", "Check": PASSING}, "health/service/q"
    check, deregister = "PUT agent/check/{}/service:q".format, "PUT agent/service/deregister"
    r.wakes("unknown-by-registration", health, REGISTER, service)
    r.wakes("health-by-equal-registration", health, REGISTER, service)
    r.wakes("health-by-other-service", health, REGISTER, {"Name": "other"})
    r.wakes("health-by-status", health, check("warn"))
    r.wakes("health-by-equal-heartbeat", health, check("warn"))
    r.wakes("health-by-output", health, check("warn") + "?note=new")
    r.wakes("catalog-by-status", "catalog/service/q", check("pass"))
    r.wakes("services-by-status", "catalog/services", check("fail"))
    r.wakes("nodes-by-status", "catalog/nodes", check("pass"))
    r.wakes("state-by-status", "health/state/any", check("fail"))
    r.wakes("checks-by-status", "health/checks/q", check("pass"))
    r.wakes("node-by-status", f"health/node/{NODE}", check("warn"))
    r.wakes("health-by-maintenance", health, "PUT agent/service/maintenance/q?enable=true")
    r.wakes("health-by-node-check", health, "PUT agent/check/register", TTL | {"Name": "disk"})
    r.wakes("health-by-lost-node-check", health, "PUT agent/check/deregister/disk")
    r.wakes("catalog-by-port", "catalog/service/q", REGISTER, {"Name": "q", "Port": 1})
    r.wakes("services-by-tag", "catalog/services", REGISTER, {"Name": "q", "Tags": ["a"]})
    r.wakes("health-by-key", health, "PUT kv/q", "1")
    r.wakes("unknown-by-other-service", "health/service/none", f"{deregister}/other")
    r.wakes("health-by-deregistration", health, f"{deregister}/q")

    node = {"Node": "far", "Address": "127.0.1.1"}
    r.wakes("nodes-by-node", "catalog/nodes", "PUT catalog/register", node)
    r.prepare("PUT catalog/register", node | {"Service": {"Service": "q"}})
    r.wakes("health-by-address", health, "PUT catalog/register", node | {"Address": "127.0.1.2"})
    r.wakes("services-by-lost-node", "catalog/services", "PUT catalog/deregister", {"Node": "far"})
