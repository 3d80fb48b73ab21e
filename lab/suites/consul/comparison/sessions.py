"""Sessions and locks."""

import time

from comparison.recorder import UNKNOWN_ID
from servers import NODE


def sessions(r):
    def by_name(found):
        return sorted(found, key=lambda session: session["Name"])

    def create(name, body):
        response = r.ask(name, "PUT session/create", body)
        if response.status == 200:
            r.ask(f"{name}.info", f"GET session/info/{response.body['ID']}")
            r.prepare(f"PUT session/destroy/{response.body['ID']}")

    create("no-body", None)
    create("lower-case", {"name": "p", "ttl": "15.0s", "lockdelay": "0.001s", "checks": []})
    create("nulls", {"Name": None, "TTL": None, "Checks": None})
    create("delete", {"Behavior": "delete", "Node": NODE})
    create("delay-in-seconds", {"LockDelay": 5})
    create("delay-in-nanoseconds", {"LockDelay": 5 * 10**9})
    create("short-ttl", {"TTL": "9s"})
    create("long-ttl", {"TTL": "25h"})
    create("zero-ttl", {"TTL": "0s"})
    create("unknown-behaviour", {"Behavior": "nothing"})
    create("unknown-node", {"Node": "nowhere"})
    create("unknown-check", {"Checks": ["nothing"]})
    r.status("broken-ttl", "PUT session/create", {"TTL": "soon"})

    first, second = r.session("first", TTL="30s"), r.session("second")
    r.ask("list", "GET session/list", view=by_name)
    r.ask("renew", f"PUT session/renew/{first}")
    r.ask("renew-without-ttl", f"PUT session/renew/{second}")
    r.wakes("info-by-renewal", f"session/info/{first}", f"PUT session/renew/{first}")
    r.wakes("info-by-destroy", f"session/info/{first}", f"PUT session/destroy/{first}")
    r.wakes("list-by-destroy", "session/list", f"PUT session/destroy/{second}")
    for line in ["PUT session/renew", "GET session/info", "PUT session/destroy"]:
        verb = line.split("/")[1]
        r.ask(f"{verb}-unknown", f"{line}/{UNKNOWN_ID}")
        r.ask(f"{verb}-without-id", f"{line}/")


def locks(r):
    def change(name, key, query, value="x"):
        r.ask(name, f"PUT kv/lock/{key}?{query}", value)
        r.ask(f"{name}.read", f"GET kv/lock/{key}")

    holder, other = r.session("holder", LockDelay="2s"), r.session("other", LockDelay="0s")
    change("acquire-unknown", "a", f"acquire={UNKNOWN_ID}")
    change("release-missing", "a", f"release={holder}")
    change("acquire", "a", f"acquire={holder}&flags=1", "1")
    change("acquire-equal", "a", f"acquire={holder}&flags=1", "1")
    change("acquire-again", "a", f"acquire={holder}", "2")
    change("acquire-held", "a", f"acquire={other}")
    change("release-by-other", "a", f"release={other}")
    change("release-unknown", "a", f"release={UNKNOWN_ID}")
    change("acquire-with-cas", "a", f"acquire={holder}&cas=0")
    change("acquire-with-release", "a", f"acquire={holder}&release={holder}")
    change("release", "a", f"release={holder}&flags=2", "3")
    change("acquire-after-release", "a", f"acquire={other}", "4")
    r.wakes("key-by-release", "kv/lock/a", f"PUT kv/lock/a?release={other}", "4")
    r.wakes("key-by-acquire", "kv/lock/a", f"PUT kv/lock/a?acquire={holder}", "4")

    r.prepare(f"PUT kv/lock/b?acquire={other}", "1")
    change("plain-write", "b", "", "2")
    r.ask("delete-held", "DELETE kv/lock/b")
    change("acquire-deleted", "b", f"acquire={holder}")

    r.wakes("key-by-destroy", "kv/lock/a", f"PUT session/destroy/{holder}")
    change("acquire-during-delay", "a", f"acquire={other}")
    acquired = r.wait_until(lambda: r.call(f"PUT kv/lock/a?acquire={other}").body is True, 5)
    r.note("acquire-after-delay", acquired)

    deleting = r.session("deleting", Behavior="delete")
    r.prepare(f"PUT kv/lock/c?acquire={deleting}")
    r.prepare(f"PUT session/destroy/{deleting}")
    change("delay-of-deleted-key", "c", f"acquire={other}")
    r.prepare(f"PUT session/destroy/{other}")
    r.ask("all-released", "GET kv/lock/?recurse")


def session_checks(r):
    for name, status in [("bound", "passing"), ("gone", "passing"), ("down", "critical")]:
        r.prepare("PUT agent/check/register", {"Name": name, "TTL": "10m", "Status": status})
    r.ask("critical-check", "PUT session/create", {"Checks": ["down"]})
    for name, line in [
        ("warning", "PUT agent/check/warn/bound"),
        ("critical", "PUT agent/check/fail/bound"),
        ("deregistered", "PUT agent/check/deregister/gone"),
    ]:
        session = r.session(name, Checks=["serfHealth", line.split("/")[-1]])
        r.prepare(f"PUT kv/bound/{name}?acquire={session}", "kept")
        r.prepare(line)
        # The end of the session may follow the check's change, instead of being part of it.
        r.wait_until(lambda: not r.call(f"GET session/info/{session}").body, 1)
        r.ask(f"{name}.info", f"GET session/info/{session}")
        r.ask(f"{name}.key", f"GET kv/bound/{name}")
    for name in ["bound", "down"]:
        r.prepare(f"PUT agent/check/deregister/{name}")


def expiry(r):
    """A session with a TTL of 10 s lives for 20."""
    lives = {"released": {}, "deleted": {"Behavior": "delete"}, "renewed": {}}
    ids = {name: r.session(name, TTL="10s", **settings) for name, settings in lives.items()}
    began = time.monotonic()

    def alive():
        return [name for name in ids if r.call(f"GET session/info/{ids[name]}").body]

    for name, session in ids.items():
        r.prepare(f"PUT kv/expiry/{name}?acquire={session}", "kept")
    time.sleep(max(0, began + 17 - time.monotonic()))
    r.note("after-17-s", alive())
    r.prepare(f"PUT session/renew/{ids['renewed']}")
    r.wait_until(lambda: len(alive()) <= 1, 7)
    r.note("after-24-s", alive())
    r.ask("keys", "GET kv/expiry/?recurse")
