#!/usr/bin/env bash
# etcd 3.7.4: a put with a lease that does not exist is NOT_FOUND (5). A lock or a campaign with the
# same lease has the same text, but the code UNKNOWN (2) and HTTP status 500. A client that retries
# server errors repeats it for ever, instead of granting a new lease.
#
# Output seen:
#   kv/put: HTTP 404, code 5, etcdserver: requested lease not found
#   lock/lock: HTTP 500, code 2, etcdserver: requested lease not found
#   election/campaign: HTTP 500, code 2, etcdserver: requested lease not found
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

seen=$(for call in kv/put lock/lock election/campaign; do
    http=$(curl -s -o body -w '%{http_code}' "$url/v3/$call" \
        -d '{"key":"YQ==","name":"YQ==","lease":7}')
    python3 -c "import json
print('$call: HTTP $http, code {code}, {message}'.format(**json.load(open('body'))))"
done)
echo "$seen"
[ "$seen" = 'kv/put: HTTP 404, code 5, etcdserver: requested lease not found
lock/lock: HTTP 500, code 2, etcdserver: requested lease not found
election/campaign: HTTP 500, code 2, etcdserver: requested lease not found' ]
