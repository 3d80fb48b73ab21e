#!/usr/bin/env bash
# etcd 3.7.4: `keys_only` leaves out the lease of each key, not just its value. A lock recipe that
# lists the waiting keys without values, to tell its own by the lease, finds none of its own.
#
# Output seen:
#   keys_only false: lease 7
#   keys_only true: lease 0
set -euo pipefail
folder=$(mktemp -d) server=
trap 'kill $server 2>/dev/null || true; wait; rm -rf "$folder"' EXIT
cd "$folder"
go mod init finding 2>build.log
go get go.etcd.io/etcd/server/v3@v3.7.4 2>build.log
CGO_ENABLED=0 go build -mod=mod -ldflags='-s -w' -o etcd go.etcd.io/etcd/server/v3
url=http://127.0.0.1:${PORT:-28379} peer=http://127.0.0.1:$((${PORT:-28379} + 1))
./etcd --listen-client-urls "$url" --advertise-client-urls "$url" --listen-peer-urls "$peer" \
    --initial-advertise-peer-urls "$peer" --initial-cluster "default=$peer" 2>etcd.log &
server=$!
timeout 60 bash -c "until curl -sf $url/health; do sleep 0.2; done" >health

curl -sf "$url/v3/lease/grant" -d '{"ID":7,"TTL":600}' >granted
curl -sf "$url/v3/kv/put" -d '{"key":"YQ==","value":"MQ==","lease":7}' >put
seen=$(for keys_only in false true; do
    curl -sf "$url/v3/kv/range" -d "{\"key\":\"YQ==\",\"keys_only\":$keys_only}" |
        python3 -c "import json, sys
print('keys_only $keys_only: lease', json.load(sys.stdin)['kvs'][0].get('lease', 0))"
done)
echo "$seen"
[ "$seen" = 'keys_only false: lease 7
keys_only true: lease 0' ]
