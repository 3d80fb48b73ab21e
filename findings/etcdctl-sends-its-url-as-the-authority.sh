#!/usr/bin/env bash
# etcdctl 3.4.23 (Debian 12): given an endpoint as a URL, `endpoint status` sends that whole URL,
# with its scheme, as the `:authority` of its HTTP/2 request. That is not an authority (RFC 9113,
# section 8.3.1). etcd accepts it, but a server or proxy that checks the field refuses the call.
# `get` sends a valid field for the same endpoint.
#
# Output seen:
#   get key: 127.0.0.1:PORT
#   endpoint status: http://127.0.0.1:PORT
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
apt-get download -qq 'etcd-client=3.4.23*' 2>/dev/null
dpkg-deb --extract etcd-client_*.deb package
python3 -m venv venv
venv/bin/pip install --quiet hpack==4.1.0

venv/bin/python - >seen <<'PYTHON'
import hpack, queue, socket, subprocess, threading

listener, seen = socket.create_server(("127.0.0.1", 0)), queue.Queue()
port = str(listener.getsockname()[1])


def read_first_request(connection):
    connection.sendall(bytes([0, 0, 0, 4, 0, 0, 0, 0, 0]))  # empty SETTINGS
    stream = connection.makefile("rb")
    stream.read(24)  # the preface
    while header := stream.read(9):
        payload = stream.read(int.from_bytes(header[:3], "big"))
        if header[3] == 1:  # HEADERS
            seen.put(dict(hpack.Decoder().decode(payload))[":authority"])


def accept():
    while True:
        threading.Thread(target=read_first_request, args=listener.accept()[:1], daemon=True).start()


threading.Thread(target=accept, daemon=True).start()
for command in ["get key", "endpoint status"]:
    etcdctl = ["package/usr/bin/etcdctl", "--endpoints", f"http://127.0.0.1:{port}"]
    client = subprocess.Popen(etcdctl + command.split(), stderr=subprocess.DEVNULL)
    print(f"{command}: {seen.get(timeout=30)}".replace(port, "PORT"))
    client.kill()
    client.wait()
PYTHON
cat seen
[ "$(cat seen)" = 'get key: 127.0.0.1:PORT
endpoint status: http://127.0.0.1:PORT' ]
