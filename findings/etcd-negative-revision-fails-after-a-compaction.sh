#!/usr/bin/env bash
# etcd 3.7.4: the API defines a revision of zero or less as the newest one. A range at revision -1
# works anywhere until the first compaction. From then on it still works alone, but fails the
# transaction that contains it as "compacted". Tests on a fresh server do not show this.
#
# Output seen:
#   before: range ok, txn ok
#   after: range ok, txn etcdserver: mvcc: required revision has been compacted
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

ask() {
    curl -s "$url/v3/kv/$1" -d "$2" |
        python3 -c "import json, sys; print(json.load(sys.stdin).get('message', 'ok'))"
}
range='{"key":"YQ==","revision":-1}'
both() {
    echo "$1: range $(ask range "$range"), txn $(ask txn "{\"success\":[{\"request_range\":$range}]}")"
}
ask put '{"key":"YQ==","value":"MQ=="}' >put
seen=$(both before && ask compaction '{"revision":2}' >compacted && both after)
echo "$seen"
[ "$seen" = 'before: range ok, txn ok
after: range ok, txn etcdserver: mvcc: required revision has been compacted' ]
