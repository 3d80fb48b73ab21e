#!/usr/bin/env bash
# Consul 1.7.3: a transaction that writes the value that a key already has leaves the key as it is,
# but returns a new ModifyIndex for it. A client that takes the index for its next `cas` from the
# result is then refused, although nobody else has written.
#
# Output seen:
#   create: 200, the key has the returned index
#   write a new value: 200, the key has the returned index
#   write the same value: 200, the key has an older index
#   write a new value: 409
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

modify_index() {
    awk -F '[ ,]+' '/"ModifyIndex"/ { print $3 }'
}
# Writes with the index that the previous write returned.
cas() {
    local status
    status=$(curl -s -o "$folder/result" -w '%{http_code}' -X PUT "$url/txn" \
        -d "[{\"KV\": {\"Verb\": \"cas\", \"Key\": \"a\", \"Value\": \"$2\", \"Index\": $index}}]")
    index=$(modify_index <"$folder/result")
    if [ "$status" != 200 ]; then
        echo "$1: $status"
    elif [ "$(curl -sf "$url/kv/a" | modify_index)" -lt "$index" ]; then
        echo "$1: $status, the key has an older index"
    else
        echo "$1: $status, the key has the returned index"
    fi
}
seen=$(
    index=0
    cas create MQ==
    cas 'write a new value' Mg==
    cas 'write the same value' Mg==
    cas 'write a new value' Mw==
)
echo "$seen"
[ "$seen" = 'create: 200, the key has the returned index
write a new value: 200, the key has the returned index
write the same value: 200, the key has an older index
write a new value: 409' ]
