#!/usr/bin/env bash
# rclone 1.73.3: `rclone serve s3` answers a request for a range with only that range, but with the
# status 200. By RFC 9110, section 15.3.7, a part has the status 206, and 200 means all of it.
# So a client that checks the status refuses the answer, or takes the part for the object.
#
# Seen, for the bytes 2 to 4 of "0123456789":
#   234 200 bytes 2-4/10
#
# Needs micromamba and curl 7.84. Fails if the behaviour has changed.
set -euo pipefail
work=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; rm -rf "$work"' EXIT
micromamba create --yes --quiet --prefix "$work/tools" --override-channels --channel conda-forge \
    rclone==1.73.3 >/dev/null

address=127.0.0.1:${PORT:-19556}
mkdir -p "$work/store/bucket"
printf 0123456789 >"$work/store/bucket/object"
env -i HOME="$work" "$work/tools/bin/rclone" serve s3 "$work/store" --addr "$address" 2>/dev/null &
server=$!

seen=$(curl --silent --noproxy '*' --retry 20 --retry-delay 1 --retry-connrefused --range 2-4 \
    --write-out ' %{http_code} %header{content-range}' "http://$address/bucket/object")
echo "$seen"
[ "$seen" = "234 200 bytes 2-4/10" ]
