#!/usr/bin/env bash
# Consul 1.7.3: in a filter, a key that a map lacks matches every pattern, although it equals no
# value. Whoever turns `==` into `matches` also gets all instances that do not have the label.
#
# Output seen:
#   Meta.env == "prod": labelled
#   Meta.env matches "^prod$": labelled unlabelled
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

for service in '{"Name": "labelled", "Meta": {"env": "prod"}}' '{"Name": "unlabelled"}' \
    '{"Name": "other", "Meta": {"env": "test"}}'; do
    curl -sf -X PUT "$url/agent/service/register" -d "$service"
done
seen=$(
    for filter in 'Meta.env == "prod"' 'Meta.env matches "^prod$"'; do
        found=$(curl -sfG "$url/agent/services" --data-urlencode "filter=$filter")
        echo "$filter: $(grep '"ID"' <<<"$found" | cut -d '"' -f 4 | xargs)"
    done
)
echo "$seen"
[ "$seen" = 'Meta.env == "prod": labelled
Meta.env matches "^prod$": labelled unlabelled' ]
