# Read by bash before each command of a script.
set -o pipefail

# etcdctl at the script's server, with time limits that a busy machine meets.
server=(--endpoints="$ADDRESS" --command-timeout=60s --dial-timeout=60s)
e() { etcdctl "${server[@]}" "$@"; }

# Runs a command of `e` in each of the five formats.
formats() {
    local format
    for format in simple json fields table protobuf; do
        echo "-- $format"
        e "$@" -w "$format" | if [ "$format" = protobuf ]; then hex; else cat; fi ||
            echo "-- exit status $?"
    done
}

hex() { od -An -v -tx1 -w32; }

# Filters for what differs from run to run: durations, IDs of leases and of new members, and sizes.
no_times() { sed -E 's/[0-9]+(\.[0-9]+)?(ns|µs|ms|s)\b/TIME/g'; }
no_ids() { sed -E 's/ ?\b[0-9]{11,}\b/ ID/g; s/ *\b[0-9a-f]{9,16}\b/ ID/g'; }
no_numbers() { sed -E 's/-?[0-9]+(\.[0-9]+)?( [kMG]?B)?/N/g'; }
no_padding() { sed -E 's/ +/ /g; s/(─)+/─/g'; }
# The leases of a script begin with 3600 seconds.
no_remaining() { sed -E 's/(remaining\(|"ttl":|"TTL" : )3[0-9]{3}/\1N/'; }

# `background NAME WORDS...` starts a command of `e`, whose output goes to the file NAME.
background() {
    : >"$1"
    etcdctl "${server[@]}" "${@:2}" >"$1" 2>&1 <&0 &
    echo $! >"$1.pid"
}

# `await NAME TEXT` waits until the file has the text, and `stop NAME` shows how its command ends.
await() { timeout 60 bash -c 'until grep -aqs -- "$1" "$0"; do sleep 0.05; done' "$@"; }
stop() {
    kill "$(cat "$1.pid")"
    finish "$1"
}
finish() {
    wait "$(cat "$1.pid")" 2>/dev/null
    echo "exit status $?" >>"$1"
}

# `await_keys PREFIX COUNT` waits until there are that many keys with the prefix.
await_keys() {
    for _ in $(seq 1200); do
        [ "$(e get "$1" --prefix --keys-only | grep -c .)" != "$2" ] || return 0
        sleep 0.05
    done
    return 1
}
