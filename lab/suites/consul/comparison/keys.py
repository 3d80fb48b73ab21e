"""Keys, transactions, and blocking queries on keys."""

import base64
import time

from comparison.recorder import UNKNOWN_ID, relation

LIMIT = 512 * 1024


def operation(verb, key, value=None, **fields):
    if value is not None:
        fields["Value"] = base64.b64encode(value.encode()).decode()
    return {"KV": {"Verb": verb, "Key": key} | fields}


def kv(r):
    def change(name, line, body=None):
        r.ask(name, line, body)
        return r.ask(f"{name}.read", f"GET {line.split()[1].split('?')[0]}")

    r.ask("missing", "GET kv/k/a")
    r.ask("missing-raw", "GET kv/k/a?raw")
    created = change("create", "PUT kv/k/a?flags=7", "one")
    r.note("index-is-modify-index", created.index == r.modify_index("k/a"))
    change("equal", "PUT kv/k/a?flags=7", "one")
    change("equal-cas", f"PUT kv/k/a?flags=7&cas={created.index}", "one")
    change("without-flags", "PUT kv/k/a", "one")
    change("old-cas", f"PUT kv/k/a?cas={created.index}", "two")
    change("cas", f"PUT kv/k/a?cas={r.modify_index('k/a')}", "two")
    change("cas-0-existing", "PUT kv/k/a?cas=0", "three")
    change("cas-0-new", "PUT kv/k/b?cas=0", "three")
    change("cas-missing", "PUT kv/k/c?cas=5", "three")
    change("empty", "PUT kv/k/empty")
    change("largest-flags", f"PUT kv/k/flags?flags={2**64 - 1}", "x")
    change("binary", "PUT kv/k/binary", bytes([0, 255, 10]))
    change("escaped", "PUT kv/k/a%20b%3F%25%C3%A9+c%2Fd", "x")
    r.ask("raw", "GET kv/k/binary?raw")
    r.ask("raw-empty", "GET kv/k/empty?raw")
    change("delete-cas-0", "DELETE kv/k/a?cas=0")
    change("delete-old-cas", f"DELETE kv/k/a?cas={created.index}")
    change("delete-cas", f"DELETE kv/k/a?cas={r.modify_index('k/a')}")
    change("delete-missing", "DELETE kv/k/a")
    change("delete-missing-cas", "DELETE kv/k/a?cas=5")
    change("create-again", "PUT kv/k/a", "one")
    r.ask("largest", "PUT kv/k/large", "x" * LIMIT)
    r.ask("largest.read", "GET kv/k/large?raw", view=len)
    r.ask("too-large", "PUT kv/k/large", "x" * (LIMIT + 1))
    r.ask("doubled-slash", "PUT kv/k//a", "x")
    for method in ["GET", "PUT", "DELETE"]:
        r.ask(f"no-key-{method}", f"{method} kv/")
    r.ask("delete-tree-cas", "DELETE kv/k/?recurse&cas=1")
    for query in ["flags=x", "flags=-1", "cas=x"]:
        r.status(f"put?{query}", f"PUT kv/k/a?{query}", "x")


def lists(r):
    for key in ["a", "a/", "a/b", "a/c/d", "ab", "B"]:
        r.prepare(f"PUT kv/l/{key}", key)
    for query in [
        *["a?keys", "a?keys&separator=/", "a/?keys&separator=/", "?keys&separator=c/"],
        *["a?keys&separator=", "a?recurse", "a/?recurse&separator=/", "a/c?keys&recurse"],
        *["a/c?recurse&raw", "a/c", "z?keys", "z?recurse", "?keys"],
    ]:
        r.ask(query, f"GET kv/l/{query}")
    r.note("index-is-newest-write", r.call("GET kv/l/a?recurse").index == r.modify_index("l/ab"))
    r.ask("delete-tree", "DELETE kv/l/a/?recurse")
    r.ask("delete-tree.read", "GET kv/l/?keys")
    r.ask("delete-empty-tree", "DELETE kv/l/z?recurse")


def txn(r):
    def run(name, *operations):
        r.ask(name, "PUT txn", list(operations))
        r.ask(f"{name}.read", "GET kv/t/?recurse")

    op = operation
    run("empty")
    run("set", op("set", "t/a", "1", Flags=3), op("get", "t/a"), op("set", "t/b"))
    run("equal-set", op("set", "t/a", "1", Flags=3))
    run("twice", op("set", "t/a", "2"), op("get", "t/a"), op("set", "t/a", "3"))
    index = r.modify_index("t/a")
    run("reads", op("get-tree", "t/"), op("get-tree", "t/z"), op("check-index", "t/a", Index=index))
    run("cas", op("cas", "t/a", "4", Index=index), op("cas", "t/c", "1", Index=0))
    run("not-exists", op("check-not-exists", "t/z"))
    # The texts of failures name indexes, which differ between the servers.
    r.aliases[f"index {r.modify_index('t/a')} "] = "index <current> "
    run(
        "failures",
        op("set", "t/undone", "1"),
        op("get", "t/z"),
        op("cas", "t/a", "5", Index=1),
        op("check-index", "t/a", Index=1),
        op("check-index", "t/z", Index=1),
        op("check-not-exists", "t/a"),
        op("delete-cas", "t/a", Index=1),
        op("check-session", "t/a", Session=UNKNOWN_ID),
        op("check-session", "t/z", Session=UNKNOWN_ID),
        op("lock", "t/a", Session=UNKNOWN_ID),
        op("unlock", "t/a", Session=UNKNOWN_ID),
    )
    run("failed-read", op("get", "t/z"))
    run("delete", op("delete", "t/b"), op("delete-cas", "t/c", Index=r.modify_index("t/c")))
    run("tree-then-set", op("delete-tree", "t/"), op("set", "t/a", "6"), op("get-tree", "t/"))
    run("doubled-slash", op("set", "t//a", "1"))
    run("lower-case", {"kv": {"verb": "delete", "key": "t//a", "value": None}})
    holder, other = r.session("holder"), r.session("other")
    run("lock", op("lock", "t/a", "7", Session=holder), op("check-session", "t/a", Session=holder))
    run("held", op("lock", "t/a", Session=other), op("unlock", "t/a", Session=other))
    run("unlock", op("unlock", "t/a", "8", Session=holder))
    run("unknown-verb", op("nothing", "t/a"))
    run("no-key", op("set", "", "1"))
    for count in [64, 65, 129]:
        operations = [op("set", f"many/{number}", "x") for number in range(count)]
        r.ask(f"{count}-operations", "PUT txn", operations, view=lambda b: len(b["Results"]))
    r.ask("too-large", "PUT txn", [op("set", "t/large", "x" * (LIMIT * 3 // 4))])
    r.status("broken-base64", "PUT txn", [op("set", "t/a", Value="!")])
    for session in (holder, other):
        r.prepare(f"PUT session/destroy/{session}")


def blocking(r):
    for key in ["a", "b", "app/db/x", "app/db/y"]:
        r.prepare(f"PUT kv/w/{key}", "1")
    r.wakes("key-by-write", "kv/w/a", "PUT kv/w/a", "2")
    r.wakes("key-by-flags", "kv/w/a", "PUT kv/w/a?flags=1", "2")
    r.wakes("key-by-equal-write", "kv/w/a", "PUT kv/w/a?flags=1", "2")
    r.wakes("key-by-failed-cas", "kv/w/a", "PUT kv/w/a?cas=0", "3")
    r.wakes("key-by-neighbour", "kv/w/a", "PUT kv/w/b", "2")
    r.wakes("key-by-longer-key", "kv/w/a", "PUT kv/w/a/b", "2")
    r.wakes("key-by-txn", "kv/w/a", "PUT txn", [operation("set", "w/a", "4")])
    r.wakes("key-by-deletion", "kv/w/a", "DELETE kv/w/a")
    r.wakes("missing-key-by-creation", "kv/w/new", "PUT kv/w/new", "1")
    r.wakes("missing-key-by-neighbour", "kv/w/none", "PUT kv/w/neighbour", "1")
    r.wakes("empty-prefix-by-neighbour", "kv/w/none/?recurse", "PUT kv/w/nook/a", "1")
    r.wakes("empty-prefix-by-creation", "kv/w/none/?recurse", "PUT kv/w/none/a", "1")
    r.wakes("prefix-by-write", "kv/w/app/?recurse", "PUT kv/w/app/db/x", "2")
    r.wakes("prefix-by-outsider", "kv/w/app/?recurse", "PUT kv/w/b", "3")
    r.wakes("names-by-write", "kv/w/app/?keys", "PUT kv/w/app/db/x", "3")
    r.wakes("prefix-by-deletion", "kv/w/app/db/?recurse", "DELETE kv/w/app/db/x")
    r.wakes("prefix-by-parent-deletion", "kv/w/app/db/?recurse", "DELETE kv/w/app/?recurse")

    current = r.modify_index("w/b")
    for name, index in [("timeout", current), ("future-index", current + 10**6)]:
        began = time.monotonic()
        response = r.call(f"GET kv/w/b?index={index}&wait=300ms")
        waited = 0.3 <= time.monotonic() - began < 3
        r.note(name, {"waited": waited, "index": relation(current, response.index)})
