"""DNS, with a small client for the messages of RFC 1035."""

import io
import socket
import struct

from servers import HOST

TYPES = dict(A=1, NS=2, CNAME=5, SOA=6, TXT=16, AAAA=28, SRV=33, OPT=41, ANY=255)
TYPE_NAMES = {number: name for name, number in TYPES.items()}
CODES = dict(enumerate(["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"]))
FLAGS = {"authoritative": 0x400, "truncated": 0x200, "recursion-available": 0x80}
QUERY_ID, RECURSION_DESIRED, INTERNET = 4711, 0x100, 1


def encode(name, kind, edns=None):
    message = struct.pack(">6H", QUERY_ID, RECURSION_DESIRED, 1, 0, 0, 1 if edns else 0)
    message += b"".join(bytes([len(label)]) + label for label in name.encode().split(b"."))
    message += struct.pack(">BHH", 0, TYPES[kind], INTERNET)
    return message + (struct.pack(">BHHIH", 0, TYPES["OPT"], edns, 0, 0) if edns else b"")


class Reader(io.BytesIO):
    def unpack(self, layout):
        return struct.unpack(layout, self.read(struct.calcsize(layout)))

    def domain(self):
        length = self.read(1)[0]
        if length >= 0xC0:
            earlier = Reader(self.getvalue())
            earlier.seek((length - 0xC0) * 256 + self.read(1)[0])
            return earlier.domain()
        return f"{self.read(length).decode()}.{self.domain()}" if length else ""

    def record(self):
        name = self.domain()
        number, _, ttl, length = self.unpack(">HHIH")
        kind = TYPE_NAMES.get(number, number)
        if kind in ("A", "AAAA"):
            family = socket.AF_INET if kind == "A" else socket.AF_INET6
            data = [socket.inet_ntop(family, self.read(length))]
        elif kind == "SRV":
            data = [*self.unpack(">3H"), self.domain()]
        elif kind in ("CNAME", "NS"):
            data = [self.domain()]
        elif kind == "SOA":
            # The serial number is left out, because it is the time of day.
            data = [self.domain(), self.domain(), *self.unpack(">5I")[1:]]
        else:
            data = [self.read(length)]
        return "OPT" if kind == "OPT" else " ".join(map(str, [name, ttl, kind, *data]))

    def message(self):
        identifier, flags, questions, *counts = self.unpack(">6H")
        answer = {"id": identifier, "code": CODES.get(flags & 15, flags & 15)}
        answer["flags"] = " ".join(name for name, bit in FLAGS.items() if flags & bit)
        answer["question"] = [[self.domain(), *self.unpack(">HH")] for _ in range(questions)]
        for section, count in zip(["answer", "authority", "additional"], counts):
            answer[section] = sorted(self.record() for _ in range(count))
        return answer


def exchange(server, message, tcp=False, seconds=3):
    with socket.socket(type=socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM) as connection:
        connection.settimeout(seconds)
        connection.connect((HOST, server.dns_port))
        try:
            if not tcp:
                connection.send(message)
                return Reader(connection.recv(65535)).message()
            connection.sendall(struct.pack(">H", len(message)) + message)
            with connection.makefile("rb") as stream:
                return Reader(stream.read(int.from_bytes(stream.read(2), "big"))).message()
        except TimeoutError:
            return {"code": "no answer", "flags": "", "answer": []}


def dns(r):
    def register(node, address, name, status="passing", **fields):
        check = {"CheckID": name, "Name": name, "ServiceID": name, "Status": status}
        body = {"Node": node, "Address": address, "Check": check}
        r.prepare("PUT catalog/register", body | {"Service": {"Service": name} | fields})

    def ask(kind, name, tcp=False, edns=None):
        label = f"{kind}-{name}" + "-tcp" * tcp + "-edns" * bool(edns)
        r.note(label, exchange(r.server, encode(name, kind, edns), tcp))

    weights = {"Weights": {"Passing": 5, "Warning": 2}}
    register("n1", "127.0.2.1", "api", Port=1, Tags=["v1", "a.b"], **weights)
    register("n2", "127.0.2.2", "api", "warning", Port=2, Address="127.0.3.2", **weights)
    register("n3", "127.0.2.3", "api", "critical", Port=3, Tags=["v3"])
    register("n1", "127.0.2.1", "six", Port=6, Address="2001:db8::6")
    register("n1", "127.0.2.1", "named", Port=7, Address="host.example")
    register("n1", "127.0.2.1", "down", "critical")
    for number in range(40):
        register(f"many{number}", f"127.0.4.{number + 1}", "many", Port=80)

    for service in ["api", "six", "named", "down", "nothing"]:
        for kind in ["A", "AAAA", "SRV"]:
            ask(kind, f"{service}.service.consul")
    for name in ["API.Service.Consul", "api.service.dc1.consul", "api.service.dc2.consul"]:
        ask("A", name)
    for tag in ["v1", "V1", "a.b", "v3", "nothing"]:
        ask("A", f"{tag}.api.service.consul")
    for name in ["_api._tcp.service", "_api._v1.service", "_api._v1.service.dc1"]:
        ask("SRV", f"{name}.consul")
    for name in ["n1.node", "n1.node.dc1", "nothing.node", "7f000302.addr.dc1", "service", "x.y"]:
        ask("A", f"{name}.consul")
    ask("AAAA", "n1.node.consul")
    ask("AAAA", "20010db8000000000000000000000006.addr.dc1.consul")
    ask("ANY", "api.service.consul")
    ask("TXT", "api.service.consul")
    ask("SOA", "consul")
    ask("A", "host.example")
    for kind in ["A", "SRV"]:
        ask(kind, "api.service.consul", tcp=True)
        ask(kind, "api.service.consul", edns=1232)
        ask(kind, "many.service.consul", tcp=True)
        # These answers are a random choice, so only their size counts.
        for name, edns in [("udp", None), ("edns", 4096)]:
            reply = exchange(r.server, encode("many.service.consul", kind, edns))
            r.note(f"{kind}-many-{name}", {"flags": reply["flags"], "count": len(reply["answer"])})
    reply = exchange(r.server, encode("many.service.consul", "SRV", 1232))
    r.note("SRV-many-partial", {"flags": reply["flags"], "some": 3 < len(reply["answer"]) < 40})
    query = encode("many.service.consul", "A")
    r.note("shuffled", len({str(exchange(r.server, query)["answer"]) for _ in range(8)}) > 1)

    for name, message in {
        "short-header": query[:5],
        "no-question": struct.pack(">6H", QUERY_ID, 0, 0, 0, 0, 0),
        "cut-name": query[:15],
    }.items():
        r.note(name, {"code": exchange(r.server, message, seconds=0.5)["code"]})
    register("n1", "127.0.2.1", "api", "critical", Port=1)
    r.note("after-a-change", exchange(r.server, encode("api.service.consul", "A")))
