"""Random operations, each followed by a read of what it may have changed.

The choices depend only on the seed, and never on an answer, so both servers get the same requests.
They avoid the known differences, which would make all later answers differ too. In particular, no
plain write goes to a key that is ever locked, and no transaction writes a value that is there.
"""

import random

from comparison.keys import operation
from comparison.recorder import UNKNOWN_ID

KEYS = [f"r/{key}" for key in ["a", "a/", "a/b", "a/c/d", "ab", "b"]]
LOCKS = ["r/a/lock", "r/lock"]
PREFIXES = ["r/", "r/a", "r/a/", "r/a/c", "r/b", "r/z"]
VALUES = ["", "x", "y"]


class Keys:
    def __init__(self, recorder, seed):
        self.r = recorder
        self.random = random.Random(seed)
        self.pick = self.random.choice
        self.sessions = [UNKNOWN_ID] * 3
        self.created = 0

    def index(self, key):
        """Returns an index for `cas`: the current one, or one that only fits a missing key."""
        current = self.r.modify_index(key)
        return self.pick([current, current, 0, 10**9])

    def put(self):
        key = self.pick(KEYS)
        query = self.pick(["", "flags=1", f"cas={self.index(key)}"])
        return f"PUT kv/{key}?{query}", self.pick(VALUES)

    def delete(self):
        key = self.pick(KEYS + LOCKS)
        paths = [key, f"{key}?cas={self.index(key)}", f"{self.pick(PREFIXES[1:])}?recurse"]
        return f"DELETE kv/{self.pick(paths)}", None

    def list(self):
        query = self.pick(["keys", "keys&separator=/", "recurse"])
        return f"GET kv/{self.pick(PREFIXES)}?{query}", None

    def lock(self):
        query = f"{self.pick(['acquire', 'acquire', 'release'])}={self.pick(self.sessions)}"
        return f"PUT kv/{self.pick(LOCKS)}?{query}&flags={self.pick([0, 1])}", self.pick(VALUES)

    def session(self):
        slot = self.random.randrange(len(self.sessions))
        self.created += 1
        settings = {"LockDelay": "0s", "Behavior": self.pick(["release", "delete"])}
        old = self.sessions[slot]
        self.sessions[slot] = self.r.session(f"s{self.created}", **settings)
        return f"PUT session/destroy/{old}", None

    def txn_operation(self):
        key, lock, value = self.pick(KEYS), self.pick(LOCKS), str(self.random.getrandbits(32))
        session = self.pick(self.sessions)
        return self.pick(
            [
                *[operation("set", key, value, Flags=self.pick([0, 1]))] * 4,
                *[operation(verb, key) for verb in ("get", "delete", "check-not-exists")],
                *[operation(verb, self.pick(PREFIXES)) for verb in ("get-tree", "delete-tree")],
                operation(self.pick(["cas", "delete-cas"]), key, value, Index=self.index(key)),
                operation(self.pick(["lock", "unlock"]), lock, value, Session=session),
            ]
        )

    def txn(self):
        return "PUT txn", [self.txn_operation() for _ in range(self.random.randint(1, 4))]


def random_keys(r, seed, steps):
    keys = Keys(r, seed)
    kinds = [keys.put, keys.delete, keys.list, keys.lock, keys.session, keys.txn]
    for step in range(steps):
        (kind,) = keys.random.choices(kinds, weights=[5, 2, 2, 5, 1, 4])
        line, body = kind()
        r.requests[f"{r.scenario}/{step}"] = line, body
        r.ask(str(step), line, body)
        r.ask(f"{step}.read", "GET kv/r/?recurse")


def by_instance(entries):
    """Consul's filter `passing` changes the order of the entries that it keeps."""
    return sorted(entries, key=lambda entry: (entry["Node"]["Node"], entry["Service"]["ID"]))


def random_catalog(r, seed, steps):
    pick = random.Random(seed).choice
    for step in range(steps):
        number, name, status = pick("123"), pick(["red", "blue"]), pick(["passing", "critical"])
        # An ID keeps its service and its tags, because Consul's checks would show the old ones.
        instance = name + pick("12")
        service = {"ID": instance, "Service": name, "Port": pick([1, 2]), "Tags": [instance]}
        check = {"CheckID": instance + pick("ab"), "Name": "c", "ServiceID": instance}
        check["Status"] = status
        node = {"Node": f"r{number}"}
        located = node | {"Address": f"127.0.{pick('5556')}.{number}"}
        verb, body = pick(
            [
                *[("register", located | {"Service": service})] * 2,
                *[("register", located | {"Service": service, "Check": check})] * 5,
                ("register", located | {"Check": {"Name": "disk", "Status": status}}),
                *[("deregister", node | {"ServiceID": instance})] * 2,
                ("deregister", node | {"CheckID": pick([check["CheckID"], "disk"])}),
                ("deregister", node),
            ]
        )
        reads = [f"health/service/{name}?{query}" for query in ("passing", f"tag={instance}")]
        reads += [f"catalog/service/{name}", f"health/checks/{name}"]
        reads += [f"catalog/node/r{number}", f"health/node/r{number}"]
        read = pick(reads)
        r.requests[f"{r.scenario}/{step}"] = f"PUT catalog/{verb}", body, f"then GET {read}"
        r.ask(str(step), f"PUT catalog/{verb}", body)
        r.ask(f"{step}.health", f"GET health/service/{name}")
        r.ask(f"{step}.read", f"GET {read}", view=by_instance if "?passing" in read else None)
