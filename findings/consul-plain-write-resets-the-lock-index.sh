#!/usr/bin/env bash
# Consul 1.7.3: LockIndex counts how often a key was acquired, which suggests it as a fencing token.
# A plain write sets it to 0, however, even while the key is held. The next holder then gets a
# number that an earlier holder had.
#
# Output seen:
#   first holder: 1
#   second holder: 2
#   after a plain write: 0
#   third holder: 1
set -euo pipefail
folder=$(mktemp -d) server=
trap 'kill $server 2>/dev/null || true; wait; rm -rf "$folder"' EXIT
micromamba create --yes --quiet --prefix "$folder/env" --override-channels --channel conda-forge \
    consul==1.7.3
port=${PORT:-21400}
"$folder/env/bin/consul" agent -dev -hcl disable_update_check=true -http-port "$port" \
    -server-port $((port + 1)) -serf-lan-port $((port + 2)) -serf-wan-port=-1 -dns-port=-1 \
    -grpc-port=-1 >"$folder/log" 2>&1 &
server=$!
url=http://127.0.0.1:$port/v1
timeout 60 bash -c "until curl -s $url/catalog/nodes | grep -q lan_ipv4; do sleep 0.2; done"

put() {
    curl -sf -o /dev/null -X PUT -d "$2" "$url/kv/lock?$1"
}
show() {
    echo "$1: $(curl -sf "$url/kv/lock" | awk -F '[ ,]+' '/"LockIndex"/ { print $3 }')"
}
acquire() {
    session=$(curl -sf -X PUT "$url/session/create" | awk -F '"' '/"ID"/ { print $4 }')
    put "acquire=$session" "$1"
    show "$1 holder"
}
seen=$(
    acquire first
    put "release=$session" free
    acquire second
    put '' plain
    show 'after a plain write'
    put "release=$session" free
    acquire third
)
echo "$seen"
[ "$seen" = 'first holder: 1
second holder: 2
after a plain write: 0
third holder: 1' ]
