"""Programs that rely on an agent at localhost:8500, and on the name of its node."""

import json
import os
import sys
import time

from .network import expect

PATIENCE = 240


def nomad(network):
    """Each client removes the services that it does not know, so it must see only its own. The
    second finds the server through the catalog."""
    first, second = network.hosts
    # These fingerprints would ask the metadata services of cloud providers.
    options = {"fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean"}
    processes = []
    for host in network.hosts:
        settings = {
            "data_dir": str(host.folder / "nomad"),
            "disable_update_check": True,
            "server": {"enabled": host is first, "bootstrap_expect": 1},
            "client": {"enabled": True, "options": options | {"driver.raw_exec.enable": "1"}},
        }
        (host.folder / "nomad.json").write_text(json.dumps(settings))
        # `ip netns exec` mounts a /sys without cgroups.
        start = "umount /sys; exec nomad agent -config nomad.json"
        processes.append(host.start("nomad", "sh", "-c", start))
    states = lambda: [node["Status"] for node in first.get("nodes", 4646)]
    expect("Nomad has two clients", lambda: states() == ["ready"] * 2, PATIENCE)

    check = {"Type": "http", "Path": "/", "Interval": 10**9, "Timeout": 5 * 10**9}
    config = {"command": sys.executable, "args": ["-m", "http.server", "8080"]}
    group = {
        "Name": "shop",
        "Count": 2,
        "Networks": [{"ReservedPorts": [{"Label": "http", "Value": 8080}]}],
        "Services": [{"Name": "shop", "PortLabel": "http", "Checks": [check]}],
        "Tasks": [{"Name": "shop", "Driver": "raw_exec", "Config": config}],
    }
    (first.folder / "job.json").write_text(json.dumps({"ID": "shop", "TaskGroups": [group]}))
    first.run(*"nomad job run -detach -json job.json".split())
    both = {first.address, second.address}
    expect("its job is in DNS on both", lambda: first.resolve("shop") == both, PATIENCE)
    before = first.get("health/service/shop")
    second.agent.stop()
    network.start_agent(second)
    # A client compares its services every 30 s.
    time.sleep(40)
    assert first.get("health/service/shop") == before, "a service has changed"
    print("ok   nothing changes in 40 s, in which an agent restarts")
    first.run(*"nomad job stop -detach shop".split())
    expect("the job leaves the catalog", lambda: not first.get("catalog/service/shop"), PATIENCE)
    for process in reversed(processes):
        process.stop()


def rabbitmq(network):
    """RabbitMQ 3 derives the names of its peers from those of their nodes."""
    processes = []
    for count, host in enumerate(network.hosts, 1):
        settings = "cluster_formation.peer_discovery_backend = consul\n"
        settings += "cluster_formation.consul.host = localhost\n"
        (host.folder / "rabbitmq.conf").write_text(settings)
        (host.folder / "plugins").write_text("[rabbitmq_peer_discovery_consul].")
        environment = os.environ | {
            "HOME": str(network.folder),
            "RABBITMQ_CONFIG_FILE": str(host.folder / "rabbitmq.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(host.folder / "plugins"),
            "RABBITMQ_MNESIA_BASE": str(host.folder / "rabbitmq"),
            "RABBITMQ_LOGS": "-",
        }
        processes.append(host.start("rabbitmq", "rabbitmq-server", env=environment))
        has_started = lambda: "Server startup complete" in processes[-1].log.read_text()
        passing = lambda: len(host.get("health/service/rabbitmq?passing"))
        is_ready = lambda: passing() == count and has_started()
        expect(f"RabbitMQ registers on {host.name}", is_ready, PATIENCE)
    status = host.run(*"rabbitmqctl cluster_status --formatter json".split(), env=environment)
    assert sorted(json.loads(status)["running_nodes"]) == ["rabbit@host1", "rabbit@host2"], status
    print("ok   both form one cluster")
    for process in reversed(processes):
        process.stop()


def template(network):
    """consul-template reads its own node, and follows a service on another."""
    first, second = network.hosts
    text = "{{with node}}{{.Node.Node}} {{.Node.Address}}{{end}}:"
    text += '{{range service "db"}}{{.Node}}{{end}}'
    (first.folder / "in").write_text(text)
    process = first.start("template", "consul-template", "-template", "in:out")
    shows = lambda nodes: (
        lambda: (first.folder / "out").read_text() == f"host1 {first.address}:{nodes}"
    )
    expect("consul-template renders its own node", shows(""), PATIENCE)
    second.put("agent/service/register", {"Name": "db"})
    expect("and a new instance", shows("host2"))
    second.put("agent/maintenance?enable=true", None)
    expect("and drops it during a maintenance", shows(""))
    second.put("agent/maintenance?enable=false", None)
    process.stop()
