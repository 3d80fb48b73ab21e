#!/usr/bin/env bash
# Consul 1.7.3: a registration with ?replace-existing-checks ends the service's maintenance mode,
# because that mode is stored as one more check. An instance that an operator has taken out of
# service gets traffic again as soon as it registers in that way.
#
# Output seen:
#   after the operator's request: maintenance
#   after a plain registration: maintenance
#   after one that replaces the checks: passing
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

register() {
    curl -sf -X PUT "$url/agent/service/register?$1" \
        -d '{"Name": "web", "Check": {"TTL": "10m", "Status": "passing"}}'
}
show() {
    echo "$1: $(curl -s "$url/agent/health/service/id/web?format=text")"
}
seen=$(
    register ''
    curl -sf -X PUT "$url/agent/service/maintenance/web?enable=true"
    show "after the operator's request"
    register ''
    show 'after a plain registration'
    register replace-existing-checks=true
    show 'after one that replaces the checks'
)
echo "$seen"
[ "$seen" = "after the operator's request: maintenance
after a plain registration: maintenance
after one that replaces the checks: passing" ]
