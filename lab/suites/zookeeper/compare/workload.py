"""Random requests for the differential test.

The requests leave out what ZooKeeper answers differently from run to run. It checks a write
against the ACLs and quota counts that it has applied so far, so a pipeline holds neither setACL
nor writes below a quota. It answers addAuth ahead of earlier requests, so that is sent alone.
"""

import random

import client
from client import DAY_MS, OPEN, SUPER, child, create, digest, request

USERS = ["ann:one", "ann:other", "bob:two", "no-colon"]
QUOTA_ROOT = "/q"
QUOTA = "/zookeeper/quota" + QUOTA_ROOT
LIMITS = [
    b"count=3,bytes=20",
    b"count=-1,bytes=-1=;byteHardLimit=-1;countHardLimit=3",
    b"count=-1,bytes=-1=;byteHardLimit=40;countHardLimit=-1",
    b"count=2,bytes=10=;byteHardLimit=100;countHardLimit=6",
]
BUILT_IN = ["/", "/zookeeper", "/zookeeper/config", "/zookeeper/quota", "/zookeeper/x"]
INVALID_PATHS = [
    "relative", "a/b", "/a/", "/a/.", "/a/..", "/a//b", "//a", "/a/../b", "/a/./b", "/a\x01",
    "/a\x00", "/a\x7f", "/a\ue000", "/a\ufff0", "/a\U0001f600",
]
IDENTITIES = [
    *[("world", "anyone")] * 4, ("auth", ""), ("auth", "ignored"),
    *[("digest", digest(user)) for user in USERS],
    ("ip", "127.0.0.1"), ("ip", "127.0.0.0/8"), ("ip", "10.0.0.0/8"), ("ip", "::1"),
]
INVALID_IDENTITIES = [
    ("world", "someone"), ("digest", "ann"), ("digest", "a:b:c"), ("ip", "localhost"),
    ("ip", "127.0.0.1/33"), ("ip", "1.2.3"), ("unknown", "x"), ("sasl", "ann"), ("super", ""),
]
WEIGHTS = {
    "create": 22, "delete": 9, "setData": 10, "multi": 10, "setACL": 4, "exists": 6, "getData": 6,
    "getChildren": 4, "getChildren2": 4, "getACL": 4, "multiRead": 3, "addWatch": 3,
    "checkWatches": 3, "removeWatches": 3, "getEphemerals": 2, "getAllChildrenNumber": 2,
    "sync": 1, "ping": 1, "whoAmI": 1,
}


class Workload:
    """Draws requests. It follows the replies roughly, so that most paths lead somewhere."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.pick = self.random.choice
        self.nodes, self.watched = [], ["/a"]
        self.pipelined = False

    def chance(self, probability):
        return self.random.random() < probability

    def observe(self, req, reply):
        """Notes the nodes that a request created, deleted or found missing."""
        error = client.error_of(reply)
        if req.op == "multi" and not error:
            for part, result in zip(req.args[0], reply.body["parts"]):
                self.observe(part, client.Reply(part.op, 0, 0, result))
        elif req.op.startswith("create") and not error:
            path = reply.body["path"]
            if path not in self.nodes and not path.startswith("/zookeeper"):
                self.nodes.append(path)
        elif (req.op == "delete" and not error) or error == -101:
            if req.args[0] in self.nodes:
                self.nodes.remove(req.args[0])

    def known_path(self):
        nodes = [n for n in self.nodes if not (self.pipelined and n.startswith(QUOTA_ROOT))]
        return self.pick(nodes[-25:] if self.chance(0.5) else nodes) if nodes else "/a"

    def new_path(self):
        if not self.pipelined and self.chance(0.15):
            return self.pick([QUOTA_ROOT, "/q/a", "/q/b", "/q/c", "/q/a/a"])
        parent = "/" if self.chance(0.25) else self.known_path()
        return child(parent, self.pick(["a", "b", "c", "ab", "é", "a.b", "...", "x y"]))

    def valid_path(self):
        return self.pick([self.known_path()] * 7 + [self.new_path()] * 2 + ["/"])

    def path(self, usual=None):
        if self.chance(0.08):
            return self.pick(self.pick([INVALID_PATHS, BUILT_IN]))
        return (usual or self.valid_path)()

    def data(self):
        return self.pick([None, b"", b"x", self.random.randbytes(self.random.randrange(30))])

    def version(self):
        return self.pick([-1] * 8 + [0, 0, 0, 1, 2, -2])

    def acl(self):
        if self.chance(0.7):
            return OPEN
        permissions = [31, 31, 31, 1, 30, 15, 16, 0, 63, self.random.randrange(32)]
        acl = [
            (self.pick(permissions),
             *self.pick(INVALID_IDENTITIES if self.chance(0.07) else IDENTITIES))
            for _ in range(self.pick([0, 1, 1, 1, 2, 2, 2, 3, 3]))
        ]
        return acl + acl[:1] if self.chance(0.1) else acl

    def create(self, path=None):
        path, flags = path or self.path(self.new_path), self.pick([0, 0, 0, 0, 1, 1, 2, 3, 4, 5, 6])
        if flags in (2, 3, 6) and self.chance(0.2):
            path += "/"
        req = create(path, self.data(), self.acl(), flags)
        if req.op == "create":
            flags = self.pick([7, -1, 99]) if self.chance(0.03) else flags
            return request(self.pick(["create", "create2"]), *req.args[:3], flags)
        if req.op == "createTTL":
            ttl = self.pick([DAY_MS] * 6 + [2**40 - 1, 2**40, 0, -1])
            return request(req.op, *req.args[:4], ttl)
        return req

    def multi(self):
        """Returns a multi whose parts often depend on each other."""
        parts = []
        for _ in range(self.pick([0, 1, 2, 2, 2, 3, 3, 5])):
            op = self.pick(["create", "create", "setData", "delete", "check"])
            path = self.pick(parts).args[0] if parts and self.chance(0.5) else None
            if path and op == "create" and self.chance(0.7):
                path = child(path, "a")
            parts.append(self.request(op, path))
        return request("multi", parts)

    def request(self, op=None, path=None):
        op = op or self.random.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
        if op == "create":
            return self.create(path)
        if op == "multi":
            return self.multi()
        if op == "multiRead":
            ops = self.random.choices(["getData", "getChildren"], k=self.random.randrange(1, 5))
            return request(op, [self.request(part) for part in ops])
        if op == "setACL":
            if self.pipelined:
                return self.request()
            path = self.pick(INVALID_PATHS) if self.chance(0.05) else self.known_path()
            return request(op, path, self.acl(), self.version())
        if op == "addWatch":
            self.watched.append(self.valid_path())
            return request(op, self.watched[-1], self.pick([0, 1]))
        if op in ("checkWatches", "removeWatches"):
            return request(op, self.pick(self.watched[-8:]), self.pick([1, 2, 3, 3, 3, 4, 5]))
        if op == "getEphemerals":
            return request(op, self.pick(["/", "", "/a", "/a/", "a", self.known_path()]))
        values = {
            "path": path or self.path(), "data": self.data(), "version": self.version(),
            "watch": self.chance(0.5),
        }
        fields = client.OPERATIONS[op][1].split()
        if "watch" in fields and values["watch"]:
            self.watched.append(values["path"])
        return request(op, *(values[field] for field in fields))

    def burst(self):
        self.pipelined = True
        requests = [self.request() for _ in range(self.random.randrange(2, 20))]
        self.pipelined = False
        return requests

    def add_auth(self):
        if self.chance(0.1):
            return request("addAuth", 0, "ip", b"10.0.0.1")
        return client.add_auth(self.pick([*USERS, SUPER, "super:wrong"]))

    def set_watches(self, write):
        """Returns a setWatches that has the number of a write in place of that write's zxid."""
        op, lists = self.pick([("setWatches", 3), ("setWatches2", 5)])
        paths = [[self.valid_path() for _ in range(self.pick([0, 1, 3]))] for _ in range(lists)]
        return request(op, write, *(list(dict.fromkeys(some)) for some in paths))

    def quota(self):
        """Returns requests that set, change, remove or read the quota, to be sent one by one."""
        limits, stats = f"{QUOTA}/zookeeper_limits", f"{QUOTA}/zookeeper_stats"
        setting = [
            create(QUOTA_ROOT), create(QUOTA), create(limits, self.pick(LIMITS)),
            create(stats, b"count=0,bytes=0"),
        ]
        change = [request("setData", limits, self.pick(LIMITS), -1)]
        removal = [request("delete", path, -1) for path in (limits, stats, QUOTA)]
        requests = self.pick([setting, setting, change, change, removal, [], [], []])
        return [*requests, request("getData", stats, self.chance(0.5))]
