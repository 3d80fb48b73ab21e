"""Starts a throw-away Jangada server, for tests of programs that use the etcd v3 API."""

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Iterator, NamedTuple, Optional

__all__ = ["Server", "server"]

_HOST = "127.0.0.1"
_POLL_SECONDS = 0.005


class Server(NamedTuple):
    """Where a running server is."""

    host: str
    port: int
    log: Path

    @property
    def url(self) -> str:
        """The URL for gRPC and for the JSON gateway."""
        return f"http://{self.host}:{self.port}"


@contextlib.contextmanager
def server(*flags: str, binary: Optional[str] = None, timeout: float = 60) -> Iterator[Server]:
    """Runs an empty single-member cluster for the length of a `with` block.

    `flags` are further flags of `jangada server`, except those for URLs and the log. The program
    is `binary`, or $JANGADA_BINARY, or `jangada` on the PATH. Raises RuntimeError with the
    server's log if it is not ready within `timeout` seconds.

    The server also stops when the calling process ends, so a killed test leaves no process behind.
    """
    binary = binary or os.environ.get("JANGADA_BINARY") or shutil.which("jangada")
    if not binary:
        raise FileNotFoundError("jangada is not on the PATH; install it, or set JANGADA_BINARY")
    variables = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
    variables["JANGADA_STOP_ON_STDIN_EOF"] = "1"
    with tempfile.TemporaryDirectory() as directory, _port() as client, _port() as peer:
        running = Server(_HOST, client, Path(directory, "log"))
        command = [
            binary,
            "server",
            f"--data-dir={directory}/data",
            f"--listen-client-urls={running.url}",
            f"--advertise-client-urls={running.url}",
            f"--listen-peer-urls=http://{_HOST}:{peer}",
            f"--initial-advertise-peer-urls=http://{_HOST}:{peer}",
            *flags,
        ]
        with running.log.open("wb") as log:
            process = subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stderr=log)
        try:
            deadline = time.monotonic() + timeout
            while b"ready to serve client requests" not in running.log.read_bytes():
                if process.poll() is not None or deadline < time.monotonic():
                    raise RuntimeError(f"jangada is not ready; its log:\n{running.log.read_text()}")
                time.sleep(_POLL_SECONDS)
            yield running
        finally:
            process.kill()
            process.wait()
            process.stdin.close()


@contextlib.contextmanager
def _port() -> Iterator[int]:
    """Reserves a port. Linux lets the server listen on it, but assigns it to no parallel test."""
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind((_HOST, 0))
        port = reservation.getsockname()[1]
        if sys.platform != "linux":
            # macOS would refuse the port to the server as long as this socket is bound to it.
            reservation.close()
        yield port
