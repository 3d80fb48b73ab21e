"""Tests of the helper with a real server. `lab/tests/install.rs` runs them."""

import contextlib
import http.client
import json
import os
import unittest
from unittest import mock

from jangada_testing import server


def call(running, path, **request):
    connection = http.client.HTTPConnection(running.host, running.port, timeout=60)
    with contextlib.closing(connection):
        connection.request("POST", f"/v3/{path}", json.dumps(request))
        return json.load(connection.getresponse())


class ServerTest(unittest.TestCase):
    @mock.patch.dict(os.environ, ETCD_DATA_DIR="/of/another/server")
    def test_servers_are_separate_and_leave_nothing(self):
        with server() as one, server("--name=two") as two:
            call(one, "kv/put", key="YQ==", value="Yg==")
            self.assertEqual(call(one, "kv/range", key="YQ==")["kvs"][0]["value"], "Yg==")
            self.assertEqual(list(call(two, "kv/range", key="YQ==")), ["header"])
            [member] = call(two, "cluster/member/list")["members"]
            self.assertEqual((member["name"], member["clientURLs"]), ("two", [two.url]))
        self.assertFalse(one.log.parent.exists())
        with self.assertRaises(ChildProcessError):
            os.waitpid(-1, os.WNOHANG)

    def test_a_failed_start_shows_the_log(self):
        with self.assertRaisesRegex(RuntimeError, "no-such-flag"), server("--no-such-flag"):
            pass
