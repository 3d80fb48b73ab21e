"""After each incident, DNS must be right within 30 s, and only what was removed registers again."""

import sys
import time

from .network import expect, sh

CHECK = {"HTTP": "http://127.0.0.1/", "Interval": "5s", "DeregisterCriticalServiceAfter": "1m"}
WEB = {"Name": "web", "Port": 80, "Check": CHECK}


def run(network):
    (first, second), bare = network.hosts, network.bare
    everyone = [first, second, bare]

    def names(hosts, service="web"):
        addresses = {host.address for host in hosts}
        return lambda: all(it.resolve(service) == addresses for it in [first, *network.members])

    def is_locked():
        return "Session" in first.get("kv/lock")[0]

    for host in everyone:
        host.start("web", sys.executable, "-m", "http.server", 80)
        host.put("agent/service/register", WEB, "member1" if host is bare else "localhost")
    expect("DNS names three instances", names(everyone))
    expect("DNS names the members", names(network.members, "consul"))
    second.put(f"kv/lock?acquire={second.put('session/create', {})['ID']}", "")

    leader = network.leader()
    routes = [f"ip -n {leader.name} route ACTION blackhole {host.address}" for host in everyone]
    sh("\n".join(routes).replace("ACTION", "add"))
    for _ in range(40):
        time.sleep(1)
        assert names(everyone)(), "an instance has left DNS"
    assert is_locked() and leader.metric("jangada_consul_overruled_probes_total")
    print("ok   the leader has no route for 40 s, and all instances and the lock stay")
    sh("\n".join(routes).replace("ACTION", "delete"))

    second.unplug()
    second.agent.kill()
    expect("a dead host leaves DNS", names([first, bare]))
    assert not is_locked(), "a dead host keeps its lock"
    second.plug_in()
    network.start_agent(second)
    expect("it returns", names(everyone))

    end = time.monotonic() + 180
    second.unplug()
    bare.unplug()
    expect("hosts that are cut off leave DNS", names([first]))
    time.sleep(end - time.monotonic())
    assert len(first.get("catalog/service/web")) == 2, "the one without an agent is deregistered"
    second.plug_in()
    bare.plug_in()
    expect("the one with an agent returns after three minutes", names([first, second]))
    bare.put("agent/service/register", WEB, "member1")
    expect("the other returns once it has registered again", names(everyone))

    backup = network.folder / "backup.db"
    first.run(network.binary, "--endpoints", "member1:2379", "snapshot", "save", backup)
    first.put("agent/service/register", WEB | {"Name": "late"})
    second.put("agent/service/deregister/web", None)
    for member in network.members:
        member.server.kill()
    network.start_members("restored", "--restore-from", backup)
    expect(
        "a restored cluster learns what has changed since its backup",
        lambda: names([first, bare])() and names([first], "late")(),
    )
