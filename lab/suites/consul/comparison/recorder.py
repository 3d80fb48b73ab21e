"""Sends requests to one server, and records its answers in a form that two servers can share."""

import collections
import contextlib
import http.client
import json
import re
import select
import time

from servers import HOST, NODE

UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
# A well-formed ID that no session has.
UNKNOWN_ID = "00000000-1111-2222-3333-444444444444"
# The first of these fields that an object has tells it from others of its kind.
IDENTIFIERS = ["Key", "CheckID", "ServiceID", "ID", "Node"]

Response = collections.namedtuple("Response", "status headers body index")


def relation(before, after):
    return "same" if after == before else "rose" if after > before else "fell"


class Recorder:
    """The answers of one server in one scenario, by name."""

    def __init__(self, server, scenario):
        self.server, self.scenario = server, scenario
        self.answers = {}
        # The requests of random steps, whose names do not tell what they are.
        self.requests = {}
        self.aliases = {UNKNOWN_ID: "<unknown>"}
        self.indexes = {}
        self.error = None

    def send(self, line, body=None, headers=None):
        """Sends `METHOD path`, with the path below /v1/, and returns the open connection."""
        method, path = line.split(" ", 1)
        if isinstance(body, (dict, list)):
            body = json.dumps(body)
        connection = http.client.HTTPConnection(HOST, self.server.http_port, timeout=15)
        connection.request(method, f"/v1/{path}", body, headers or {})
        return connection

    @staticmethod
    def receive(connection):
        with contextlib.closing(connection):
            response = connection.getresponse()
            body = response.read().decode(errors="backslashreplace")
        if "json" in response.headers.get("Content-Type", ""):
            with contextlib.suppress(ValueError):
                body = json.loads(body)
        index = int(response.headers.get("X-Consul-Index", 0))
        return Response(response.status, response.headers, body, index)

    def call(self, line, body=None, headers=None):
        """Makes a request without recording it."""
        return self.receive(self.send(line, body, headers))

    def prepare(self, line, body=None):
        """Makes a request that only sets the scene, and so must succeed."""
        response = self.call(line, body)
        if response.status != 200:
            raise RuntimeError(f"{line} gave {response.status}: {response.body}")
        return response

    def ask(self, name, line, body=None, headers=None, view=None):
        """Makes a request and records it. `view` reduces the body of a success."""
        response = self.call(line, body, headers)
        answer = {"status": response.status, "headers": self.headers(response)}
        reduced = view(response.body) if view and response.status == 200 else response.body
        self.note(name, answer | {"body": reduced})
        return response

    def status(self, name, line, body=None, headers=None):
        """Records only the status, for errors whose text comes from Go's libraries."""
        self.note(name, {"status": self.call(line, body, headers).status})

    def note(self, name, answer):
        name = f"{self.scenario}/{name}"
        assert name not in self.answers, f"{name} is recorded twice"
        self.answers[name] = self.normalise(answer)

    def session(self, name, **settings):
        """Creates a session, whose ID is recorded as `<name>` from then on."""
        identifier = self.prepare("PUT session/create", {"Name": name} | settings).body["ID"]
        self.aliases[identifier] = f"<{name}>"
        return identifier

    def modify_index(self, key):
        response = self.call(f"GET kv/{key}")
        return response.body[0]["ModifyIndex"] if response.status == 200 else 0

    def wakes(self, name, path, line, body=None):
        """Records what the request `line` does to a blocking query on `path`, and to its index."""
        before = self.call(f"GET {path}").index
        separator = "&" if "?" in path else "?"
        query = self.send(f"GET {path}{separator}index={before}&wait=10s")
        # The query should be waiting when the change arrives.
        time.sleep(0.05)
        self.prepare(line, body)
        current = self.call(f"GET {path}")
        # A wake-up that is due gets time for a busy machine. A wrong one would be here by now.
        patience = 2 if current.index > before else 0.1
        answer = {"index": relation(before, current.index), "woken": False}
        if select.select([query.sock], [], [], patience)[0]:
            response = self.receive(query)
            answer["woken"] = True if response.body == current.body else "with an old body"
        query.close()
        self.note(name, answer)

    @staticmethod
    def wait_until(condition, seconds):
        """Returns whether the condition came true in time."""
        deadline = time.monotonic() + seconds
        while not (holds := bool(condition())) and time.monotonic() < deadline:
            time.sleep(0.2)
        return holds

    @staticmethod
    def headers(response):
        if response.status == 500:
            # Consul sets them on some failures and not on others, and no client reads them there.
            return {}
        names = ["X-Consul-KnownLeader", "X-Consul-Reason", "Location", "Allow"]
        found = {name: response.headers[name] for name in names if name in response.headers}
        if "X-Consul-Index" in response.headers:
            found["X-Consul-Index"] = "positive" if response.index > 0 else "zero"
        if contact := response.headers.get("X-Consul-LastContact"):
            found["X-Consul-LastContact"] = "a number" if contact.isdigit() else contact
        if not isinstance(response.body, str):
            found["Content-Type"] = response.headers["Content-Type"]
        return found

    def normalise(self, value, node=None):
        """Replaces IDs by names, and indexes by their relations."""
        if isinstance(value, str):
            for text, alias in self.aliases.items():
                value = value.replace(text, alias)
            return UUID.sub("<uuid>", value)
        if isinstance(value, (list, tuple)):
            return [self.normalise(item, node) for item in value]
        if not isinstance(value, dict):
            return value
        # An instance in a health entry does not name its node, but its neighbour does.
        if "Node" in value:
            node = value["Node"]["Node"] if isinstance(value["Node"], dict) else value["Node"]
        # Consul's own service would show in many lists. One request asks for it by name.
        fields = {key: self.normalise(item, node) for key, item in value.items() if key != "consul"}
        return fields | self.index_relations(value, node)

    def index_relations(self, value, node):
        """Relates an object's indexes to each other, and to those that it had when last seen."""
        if "CreateIndex" not in value or "ModifyIndex" not in value:
            return {}
        create, modify = value["CreateIndex"], value["ModifyIndex"]
        if create == modify == 0:
            return {}
        is_node = "Node" in value and "Address" in value and "ServiceID" not in value
        if node == NODE and is_node or value.get("CheckID") == "serfHealth":
            # Consul's agent writes these on its own schedule.
            return {"CreateIndex": "any", "ModifyIndex": "any"}
        field = next((field for field in IDENTIFIERS if field in value), None)
        identity = (node,) if is_node else (node, field, value.get(field))
        before = self.indexes.get(identity)
        self.indexes[identity] = create, modify
        age = "equals CreateIndex" if modify == create else "differs from CreateIndex"
        if before is None:
            return {"CreateIndex": "first seen", "ModifyIndex": age}
        return {
            "CreateIndex": relation(before[0], create),
            "ModifyIndex": f"{relation(before[1], modify)}, {age}",
        }
