"""The `consul` command: keys, locks, the catalog and watches."""


def run(h):
    def consul(line):
        return h.call("consul", *line.split())

    consul("kv put -flags 3 cli/a exported")
    h.write("kv.json", consul("kv export cli/"))
    consul("kv delete -recurse cli/")
    consul("kv import @kv.json")
    consul("services register -name cli -port 1")
    h.kill_leader()

    h.contains("export and import", "exported", consul("kv get cli/a"))
    h.contains("lock", "held", consul("lock cli/lock echo held"))
    h.contains("semaphore", "held", consul("lock -n 2 cli/semaphore echo held"))
    h.contains("catalog", "cli", consul("catalog services"))
    h.contains("nodes", "dc1", consul("catalog nodes"))
    h.contains("members", "alive", consul("members"))
    h.contains("watch", '"Port": 1', consul("watch -type service -service cli"))
    consul("services deregister -id cli")
