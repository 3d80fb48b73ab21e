#!/usr/bin/env bash
# etcdctl 3.7.5: `make-mirror --prefix app/` copies app/a to app/a. Resumed with `--rev`, the same
# command writes app/b to b: it removes the prefix, as if `--no-dest-prefix` had been given.
#
# Output seen:
#   from the start: app/a
#   with --rev: app/a b
set -euo pipefail
folder=$(mktemp -d) processes=()
trap 'kill "${processes[@]}" 2>/dev/null || true; wait; rm -rf "$folder"' EXIT
cd "$folder"
go mod init finding 2>build.log
go get go.etcd.io/etcd/{server,etcdctl}/v3@v3.7.5 2>build.log
CGO_ENABLED=0 go build -mod=mod -ldflags='-s -w' -o etcd go.etcd.io/etcd/server/v3
CGO_ENABLED=0 go build -mod=mod -ldflags='-s -w' -o etcdctl go.etcd.io/etcd/etcdctl/v3

port=${PORT:-28379}
source=127.0.0.1:$port mirror=127.0.0.1:$((port + 2))
for client in "$port" $((port + 2)); do
    url=http://127.0.0.1:$client peer=http://127.0.0.1:$((client + 1))
    ./etcd --data-dir "data-$client" --listen-client-urls "$url" --advertise-client-urls "$url" \
        --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" \
        --initial-cluster "default=$peer" 2>"etcd-$client.log" &
    processes+=($!)
    ./etcdctl --endpoints "$url" --command-timeout 60s endpoint health >health
done

# Mirrors with the given flags until the value $1 arrives, and prints all keys of the mirror.
mirror_until() {
    timeout 60 ./etcdctl --endpoints "$source" make-mirror --prefix app/ "${@:2}" "$mirror" >count &
    timeout 60 bash -c "until ./etcdctl --endpoints $mirror get '' --prefix | grep -x $1; do
        sleep 0.1; done" >arrived
    kill $!
    ./etcdctl --endpoints "$mirror" get '' --prefix --keys-only | xargs
}

./etcdctl --endpoints "$source" put app/a first >put
seen="from the start: $(mirror_until first)"
./etcdctl --endpoints "$source" put app/b second >put
seen+=$'\n'"with --rev: $(mirror_until second --rev 3)"
echo "$seen"
[ "$seen" = 'from the start: app/a
with --rev: app/a b' ]
