#!/usr/bin/env bash
# etcd 3.7.4: a range with a sort target but no sort order is sorted ascending. With a limit,
# however, only the first limit + 1 keys in key order take part. "The oldest key" then looks right
# with two keys, and is wrong with three. Name the order ASCEND.
#
# Output seen (c is the oldest key, a the newest):
#   order NONE, limit 0: c b a
#   order NONE, limit 1: b
#   order ASCEND, limit 1: c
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

for key in Yw== Yg== YQ==; do
    curl -sf "$url/v3/kv/put" -d "{\"key\":\"$key\"}" >put
done
oldest() {
    local all='"key":"AA==","range_end":"AA==","sort_target":"CREATE"'
    curl -sf "$url/v3/kv/range" -d "{$all,\"sort_order\":\"$1\",\"limit\":$2}" |
        python3 -c "import base64, json, sys
keys = [base64.b64decode(kv['key']).decode() for kv in json.load(sys.stdin)['kvs']]
print('order $1, limit $2:', *keys)"
}
seen=$(oldest NONE 0 && oldest NONE 1 && oldest ASCEND 1)
echo "$seen"
[ "$seen" = 'order NONE, limit 0: c b a
order NONE, limit 1: b
order ASCEND, limit 1: c' ]
