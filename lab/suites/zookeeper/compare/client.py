"""A client of ZooKeeper's protocol on a plain socket, which hides nothing that a server sends."""

import base64
import hashlib
import socket
import struct
from collections import namedtuple

# Each operation's code, and the fields of its request and of its reply.
CREATE = "path data acl flags"
OPERATIONS = {
    "create": (1, CREATE, "path"),
    "delete": (2, "path version", ""),
    "exists": (3, "path watch", "stat"),
    "getData": (4, "path watch", "data stat"),
    "setData": (5, "path data version", "stat"),
    "getACL": (6, "path", "acl stat"),
    "setACL": (7, "path acl version", "stat"),
    "getChildren": (8, "path watch", "names"),
    "sync": (9, "path", "path"),
    "ping": (11, "", ""),
    "getChildren2": (12, "path watch", "names stat"),
    "check": (13, "path version", ""),
    "multi": (14, "parts", "parts"),
    "create2": (15, CREATE, "path stat"),
    "checkWatches": (17, "path kind", ""),
    "removeWatches": (18, "path kind", ""),
    "createContainer": (19, CREATE, "path stat"),
    "createTTL": (21, CREATE + " ttl", "path stat"),
    "multiRead": (22, "parts", "parts"),
    "addAuth": (100, "kind scheme data", ""),
    "setWatches": (101, "zxid on_data on_exist on_child", ""),
    "getEphemerals": (103, "path", "names"),
    "getAllChildrenNumber": (104, "path", "number"),
    "setWatches2": (105, "zxid on_data on_exist on_child persistent recursive", ""),
    "addWatch": (106, "path kind", "number"),
    "whoAmI": (107, "", "identities"),
    "closeSession": (-11, "", ""),
}
NAMES = {code: name for name, (code, _, _) in OPERATIONS.items()}
FIXED_XIDS = {"ping": -2, "addAuth": -4, "setWatches": -8, "setWatches2": -8}
ERRORS = {
    0: "OK", -2: "RuntimeInconsistency", -5: "MarshallingError", -6: "Unimplemented",
    -8: "BadArguments", -101: "NoNode", -102: "NoAuth", -103: "BadVersion",
    -108: "NoChildrenForEphemerals", -110: "NodeExists", -111: "NotEmpty", -112: "SessionExpired",
    -114: "InvalidACL", -115: "AuthFailed", -121: "NoWatcher", -125: "QuotaExceeded",
}
EVENTS = {1: "NodeCreated", 2: "NodeDeleted", 3: "NodeDataChanged", 4: "NodeChildrenChanged"}

PERSISTENT, EPHEMERAL, SEQUENTIAL, EPHEMERAL_SEQUENTIAL, CONTAINER, TTL, TTL_SEQUENTIAL = range(7)
OPEN = [(31, "world", "anyone")]
SUPER = "super:secret"
DAY_MS = 86_400_000

Stat = namedtuple(
    "Stat",
    "czxid mzxid ctime mtime version cversion aversion ephemeralOwner dataLength numChildren pzxid",
)
STAT = struct.Struct(">qqqqiiiqiiq")
Event = namedtuple("Event", "zxid error type state path")
Reply = namedtuple("Reply", "op zxid error body")
Node = namedtuple("Node", "data_hash acl stat")


class Failure(Exception):
    """A server did something that the test does not allow."""


class Request(namedtuple("Request", "op args")):
    """An operation's name, and its arguments in the order of `OPERATIONS`."""

    def __repr__(self):
        fields = zip(OPERATIONS[self.op][1].split(), self.args)
        return f"{self.op}({', '.join(f'{name}={value!r}' for name, value in fields)})"


def request(op, *args):
    return Request(op, args)


def create(path, data=b"", acl=OPEN, flags=PERSISTENT):
    """Returns the request that Java's client would send for these flags."""
    if flags in (TTL, TTL_SEQUENTIAL):
        return request("createTTL", path, data, acl, flags, DAY_MS)
    return request("createContainer" if flags == CONTAINER else "create", path, data, acl, flags)


def add_auth(credentials):
    return request("addAuth", 0, "digest", credentials.encode())


def digest(credentials):
    """Returns the name under which `user:password` appears in an ACL."""
    hashed = base64.b64encode(hashlib.sha1(credentials.encode()).digest()).decode()
    return f"{credentials.split(':')[0]}:{hashed}"


def child(parent, name):
    return f"{parent.rstrip('/')}/{name}"


def i32(number):
    return struct.pack(">i", number)


def buffer(value):
    if value is None:
        return i32(-1)
    value = value.encode() if isinstance(value, str) else value
    return i32(len(value)) + value


def encode_field(name, value):
    if name in ("path", "data", "scheme"):
        return buffer(value)
    if name == "watch":
        return bytes([value])
    if name in ("flags", "version", "kind"):
        return i32(value)
    if name in ("ttl", "zxid"):
        return struct.pack(">q", value)
    if name == "acl":
        return i32(len(value)) + b"".join(i32(p) + buffer(s) + buffer(n) for p, s, n in value)
    if name == "parts":
        parts = (struct.pack(">i?i", OPERATIONS[p.op][0], False, -1) + encode(p) for p in value)
        return b"".join(parts) + struct.pack(">i?i", -1, True, -1)
    return i32(len(value)) + b"".join(map(buffer, value))


def encode(req):
    return b"".join(map(encode_field, OPERATIONS[req.op][1].split(), req.args))


class Reader:
    """Decodes a frame. Each field of a reply has a method of its name."""

    def __init__(self, frame):
        self.frame, self.offset = frame, 0

    def take(self, length):
        start, self.offset = self.offset, self.offset + length
        if length < 0 or self.offset > len(self.frame):
            raise Failure(f"frame is too short: {self.frame[:200].hex()}")
        return self.frame[start:self.offset]

    def end(self):
        if self.offset != len(self.frame):
            raise Failure(f"frame is too long: {self.frame[:200].hex()}")

    def unpack(self, layout):
        return struct.unpack(layout, self.take(struct.calcsize(layout)))

    def number(self):
        return int.from_bytes(self.take(4), "big", signed=True)

    def data(self):
        length = self.number()
        return None if length == -1 else self.take(length)

    def path(self):
        data = self.data()
        return None if data is None else data.decode(errors="backslashreplace")

    def stat(self):
        return Stat._make(STAT.unpack(self.take(STAT.size)))

    def list(self, item):
        length = self.number()
        return None if length == -1 else [item() for _ in range(length)]

    def names(self):
        return self.list(self.path)

    def acl(self):
        return self.list(lambda: (self.number(), self.path(), self.path()))

    def identities(self):
        return self.list(lambda: (self.path(), self.path()))

    def parts(self):
        parts = []
        while True:
            code, done, error = self.unpack(">i?i")
            if done:
                if (code, error) != (-1, -1):
                    raise Failure(f"multi ends with type {code} and error {error}")
                return parts
            if code != -1 and code not in NAMES:
                raise Failure(f"multi has a part of type {code}")
            body = {"number": self.number()} if code == -1 else self.body(NAMES[code])
            parts.append({"op": NAMES.get(code, "error"), "error": error, **body})

    def body(self, op):
        return {name: getattr(self, name)() for name in OPERATIONS[op][2].split()}


class Connection:
    """One connection of a session. `session` is 0 if the server refused to resume it."""

    def __init__(self, port, session=0, password=bytes(16), zxid=0, timeout=40_000, wait=60,
                 read_only_byte=True):
        self.socket = socket.create_connection(("127.0.0.1", port), wait)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        self.xid, self.zxid, self.events = 0, zxid, []
        hello = struct.pack(">iqiq", 0, zxid, timeout, session) + buffer(password)
        try:
            self.socket.sendall(buffer(hello + bytes(read_only_byte)))
            reader = Reader(self.frame())
        except OSError:
            self.close()
            raise
        self.version, self.timeout, self.session = reader.unpack(">iiq")
        self.password = reader.data()
        self.rest = reader.frame[reader.offset:]

    def close(self):
        """Closes the socket, and leaves the session open."""
        self.input.close()
        self.socket.close()

    def frame(self):
        head = self.input.read(4)
        length = int.from_bytes(head, "big")
        frame = self.input.read(length)
        if len(head) < 4 or len(frame) < length:
            raise ConnectionResetError("the server closed the connection")
        return frame

    def send(self, requests):
        """Sends the requests at once, and returns the operation and xid of each."""
        frames, sent = [], []
        for req in requests:
            self.xid += 1
            xid = FIXED_XIDS.get(req.op, self.xid)
            frames.append(buffer(i32(xid) + i32(OPERATIONS[req.op][0]) + encode(req)))
            sent.append((req.op, xid))
        self.socket.sendall(b"".join(frames))
        return sent

    def receive(self, op, xid):
        """Returns the next `Event`, or the `Reply` to the given request."""
        reader = Reader(self.frame())
        got, zxid, error = reader.unpack(">iqi")
        if got == -1:
            kind = reader.number()
            message = Event(zxid, error, EVENTS.get(kind, kind), reader.number(), reader.path())
        elif got == xid:
            message = Reply(op, zxid, error, {} if error else reader.body(op))
            self.zxid = max(self.zxid, zxid)
        else:
            raise Failure(f"reply to {op} has the xid {got} instead of {xid}")
        reader.end()
        return message

    def pipeline(self, requests):
        """Returns the replies to the requests, and adds the events among them to `events`."""
        replies = []
        for op, xid in self.send(requests):
            while isinstance(message := self.receive(op, xid), Event):
                self.events.append(message)
            replies.append(message)
        return replies

    def must(self, *requests):
        """Returns the bodies of the replies, and fails unless each request succeeded."""
        replies = self.pipeline(requests)
        for req, reply in zip(requests, replies):
            if error := error_of(reply):
                raise Failure(f"{ERRORS.get(error, error)} for {req!r:.300}")
        return [reply.body for reply in replies]


def error_of(reply):
    """Returns the error of a reply, which for a multi is that of the part that failed."""
    parts = reply.body["parts"] if reply.op == "multi" and not reply.error else []
    return next((part["error"] for part in parts if part["error"]), reply.error)


def batches(items, size):
    return (items[start:start + size] for start in range(0, len(items), size))


def walk(connection, skipped=()):
    """Yields the path and `Node` of each node of a tree, in which only `skipped` changes."""
    level = ["/"]
    while level:
        below = []
        for paths in batches(level, 400):
            values = connection.must(*(request("getData", path, False) for path in paths))
            acls = connection.must(*(request("getACL", path) for path in paths))
            for path, value, acl in zip(paths, values, acls):
                data, stat = value["data"], value["stat"]
                if stat != acl["stat"]:
                    raise Failure(f"getData and getACL differ at {path}: {stat}, {acl['stat']}")
                if stat.numChildren:
                    names = connection.must(request("getChildren", path, False))[0]["names"]
                    below += (child(path, name) for name in names)
                hashed = None if data is None else hashlib.blake2b(data, digest_size=8).hexdigest()
                yield path, Node(hashed, tuple(acl["acl"]), stat)
        level = [path for path in below if path not in skipped]
