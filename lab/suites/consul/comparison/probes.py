"""Checks that the server runs or times itself, and the small servers that they probe."""

import contextlib
import http.server
import socketserver
import struct
import threading
import time

from comparison.services import REGISTER
from servers import HOST


class WebTarget(http.server.BaseHTTPRequestHandler):
    """Answers /NNN with that status, and keeps the last request for each path."""

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        headers = {name: self.headers[name] for name in ("User-Agent", "X-Probe")}
        self.server.requests[self.path] = headers | {"method": self.command, "body": body}
        if self.path == "/slow":
            time.sleep(3)
            return
        self.send_response(self.server.status if self.path == "/changing" else int(self.path[1:]))
        self.send_header("Location", "/200")
        self.end_headers()
        with contextlib.suppress(OSError):
            self.wfile.write(b"the body")

    do_POST = do_GET

    def log_message(self, *_):
        pass


class GrpcTarget(socketserver.StreamRequestHandler):
    """Just enough HTTP/2 (RFC 9113) for gRPC's health check. Only the service `down` is down."""

    DATA, HEADERS, SETTINGS, PING = 0, 1, 4, 6
    ACK = END_STREAM = 1
    END_HEADERS = 4
    SERVING, NOT_SERVING = 1, 2

    def frame(self, kind, flags, stream, payload=b""):
        header = len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream)
        self.wfile.write(header + payload)

    def header_frame(self, flags, stream, fields):
        # HPACK's literal fields need no table: a zero, then the name and the value with lengths.
        block = b"".join(b"\0%c%s%c%s" % (len(k), k, len(v), v) for k, v in fields.items())
        self.frame(self.HEADERS, self.END_HEADERS | flags, stream, block)

    def reply(self, stream, request):
        status = self.NOT_SERVING if b"down" in request else self.SERVING
        self.header_frame(0, stream, {b":status": b"200", b"content-type": b"application/grpc"})
        # An uncompressed message of two bytes, whose field 1 is the status.
        self.frame(self.DATA, 0, stream, struct.pack(">BIBB", 0, 2, 1 << 3, status))
        self.header_frame(self.END_STREAM, stream, {b"grpc-status": b"0"})

    def handle(self):
        with contextlib.suppress(OSError):
            self.rfile.read(len(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"))
            self.frame(self.SETTINGS, 0, 0)
            while len(header := self.rfile.read(9)) == 9:
                kind, flags, stream = struct.unpack(">BBI", header[3:])
                payload = self.rfile.read(int.from_bytes(header[:3], "big"))
                if kind in (self.SETTINGS, self.PING) and not flags & self.ACK:
                    self.frame(kind, self.ACK, 0, payload if kind == self.PING else b"")
                elif kind == self.DATA and payload:
                    self.reply(stream, payload)


class Target(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    # All probes may arrive at once.
    request_queue_size = 64

    def __init__(self, port, handler):
        super().__init__((HOST, port), handler)
        self.requests, self.status = {}, 200
        threading.Thread(target=self.serve_forever, daemon=True).start()


def probes(r):
    # Each server gets its own targets, among the ports that are reserved for it.
    ports = {"web": 6, "grpc": 7, "closed": 8}
    ports = {name: r.server.http_port + offset for name, offset in ports.items()}
    r.aliases |= {f"{HOST}:{port}": f"<{name}>" for name, port in ports.items()}
    web, grpc, closed = (f"{HOST}:{port}" for port in ports.values())
    target = Target(ports["web"], WebTarget)
    Target(ports["grpc"], GrpcTarget)

    paths = ["200", "302", "404", "429", "500", "changing"]
    checks = {f"http-{path}": {"HTTP": f"http://{web}/{path}"} for path in paths}
    post = {"Method": "POST", "Header": {"X-Probe": ["yes"]}, "Body": "sent"}
    checks |= {
        "http-post": {"HTTP": f"http://{web}/201"} | post,
        "http-slow": {"HTTP": f"http://{web}/slow", "Timeout": "500ms"},
        "http-closed": {"HTTP": f"http://{closed}/"},
        "tcp-open": {"TCP": web},
        "tcp-closed": {"TCP": closed},
        "grpc-serving": {"GRPC": grpc},
        "grpc-down": {"GRPC": f"{grpc}/down"},
        "grpc-closed": {"GRPC": closed, "Timeout": "1s"},
    }
    # Each check starts in a state that it must leave, which shows that it has run.
    definitions = [
        {"CheckID": name, "Interval": "1s", "Status": "warning"} | check
        for name, check in checks.items()
    ]
    definitions[paths.index("429")]["Status"] = "passing"
    definitions.append({"CheckID": "ttl", "TTL": "2s", "Status": "passing"})

    def current():
        return {check["CheckID"]: check for check in r.call("GET health/checks/probed").body}

    def all_have_run():
        found = current()
        return all(found[d["CheckID"]]["Status"] != d["Status"] for d in definitions)

    r.prepare(REGISTER, {"Name": "probed", "Checks": definitions})
    r.wait_until(all_have_run, 8)
    settled = current()
    for name, check in settled.items():
        # Consul may run a check before it first stores it, so the indexes are left out.
        r.note(name, {field: check[field] for field in check if not field.endswith("Index")})
    r.note("default-request", target.requests.get("/404"))
    r.note("post-request", target.requests.get("/201"))
    time.sleep(2.5)
    r.note("rewritten", [name for name, check in current().items() if check != settled[name]])
    for status, expected in [(503, "critical"), (200, "passing")]:
        target.status = status
        followed = r.wait_until(lambda: current()["http-changing"]["Status"] == expected, 5)
        r.note(f"follows-{status}", followed)
    r.prepare("PUT agent/service/deregister/probed")
    time.sleep(1)
    target.requests.clear()
    time.sleep(1.5)
    r.note("probes-after-deregistration", sorted(target.requests))


def reaping(r):
    """Consul deregisters after a minute at the earliest, and looks only every 30 s."""
    check = {"TTL": "10m", "DeregisterCriticalServiceAfter": "1m"}
    r.prepare(REGISTER, {"Name": "failed", "Check": check | {"Status": "passing"}})
    r.prepare(REGISTER, {"Name": "never-passed", "Check": check})
    r.prepare("PUT agent/check/fail/service:failed")
    for phase, seconds in [("early", 50), ("late", 50)]:
        time.sleep(seconds)
        for name in ["failed", "never-passed"]:
            r.ask(f"{name}-{phase}", f"GET health/service/{name}", view=len)
