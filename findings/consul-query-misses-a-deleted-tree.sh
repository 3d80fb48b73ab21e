#!/usr/bin/env bash
# Consul 1.7.3: a blocking query on the prefix app/db/ does not return when the tree app/ is
# deleted, if a key under app/db/ was deleted earlier. The prefix then keeps the index of that
# earlier deletion, so the client goes on with keys that are gone until its wait ends.
#
# Output seen:
#   no earlier deletion: 404 at once
#   an earlier deletion: 404 only after the whole wait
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

watch_deletion() {
    local index status seconds
    index=$(curl -sf -o /dev/null -D - "$url/kv/$1/db/?recurse" | tr -d '\r' |
        awk '/^X-Consul-Index/ { print $2 }')
    (sleep 1 && curl -sf -o /dev/null -X DELETE "$url/kv/$1/?recurse") &
    read -r status seconds < <(curl -s -o /dev/null -w '%{http_code} %{time_total}\n' \
        "$url/kv/$1/db/?recurse&index=$index&wait=6s")
    if [ "${seconds%.*}" -lt 6 ]; then
        echo "$status at once"
    else
        echo "$status only after the whole wait"
    fi
}
for key in other/db/a app/db/a app/db/b; do
    curl -sf -o /dev/null -X PUT -d 1 "$url/kv/$key"
done
curl -sf -o /dev/null -X DELETE "$url/kv/app/db/b"
seen="no earlier deletion: $(watch_deletion other)
an earlier deletion: $(watch_deletion app)"
echo "$seen"
[ "$seen" = 'no earlier deletion: 404 at once
an earlier deletion: 404 only after the whole wait' ]
