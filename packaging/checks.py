"""The checks of packaging/test, which prepares the working directory and the namespaces.

They stand in for systemd and a container engine: they read the released units and image, and start
the commands with the user, variables and writable paths that those files name. lab/suites/chart
runs the chart.
"""

import contextlib
import hashlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
import unittest
from pathlib import Path

WORK = Path.cwd()
DEBIAN = WORK / "debian"
# Ends a test that hangs. It is far above what a step needs.
WAIT_SECONDS = 60
# On the scale of `systemd-analyze security`, where a unit without hardening has 96.
EXPOSURE_MAX = 20
# An address of this host, and its DNS server.
GATEWAY = "10.0.0.1"


def sh(line, root="/"):
    """Runs a shell command that must succeed, and returns both of its outputs."""
    command = ([] if root == "/" else ["chroot", root]) + ["bash", "-euc", line]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0, f"{line}\n{done.stdout}"
    return done.stdout.strip()


def until(attempt):
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(AssertionError, OSError):
            return attempt()
        time.sleep(0.1)
    return attempt()


def start(root, user, command, variables, mounts, directory="/", wrapper=()):
    """Starts a command in a root that is read-only except for `mounts`: {inside: outside}."""
    script = [f"mount --bind -o ro {root} {root}", f"mount -t proc proc {root}/proc"]
    for inside, outside in mounts.items():
        script += [f"mount --bind {outside} {root}{inside}"]
        script += [f"mount -o remount,bind,rw {root}{inside}"]
    uid, gid = user
    words = ["unshare", "--mount", "sh", "-ec", "\n".join([*script, 'exec "$@"']), "sh", *wrapper]
    words += ["env", "-i", *(f"{name}={value}" for name, value in variables.items())]
    words += ["/usr/bin/unshare", f"--root={root}", f"--wd={directory}", f"-S{uid}", f"-G{gid}"]
    with open("log", "ab") as log:
        return subprocess.Popen([*words, *command], stdout=log, stderr=log)


def stop(process):
    process.terminate()
    assert process.wait(WAIT_SECONDS) in (0, -signal.SIGTERM), process


def assignments(text):
    return dict(re.findall(r"^(\w+)=(.*)$", text, re.MULTILINE))


class Files(unittest.TestCase):
    def test_checksums_cover_every_file(self):
        checked = sh("cd release; sha256sum --check SHA256SUMS").splitlines()
        self.assertEqual(len(checked), len(os.listdir("release")) - 1)

    def test_the_same_binary_gives_the_same_files(self):
        sh("diff --recursive --exclude='*.deb' --exclude=SHA256SUMS release upgrade")

    def test_the_sbom_describes_the_binary(self):
        for program in ["jangada", "jangada-lab"]:
            self.check_sbom(program)

    def check_sbom(self, program):
        sbom = json.loads(sh(f"cat release/{program}-[0-9]*.cdx.json"))
        binary = Path("bin", program).read_bytes()
        [digest] = sbom["metadata"]["component"]["hashes"]
        self.assertEqual(digest["content"], hashlib.sha256(binary).hexdigest())
        listed = {f"{part['name']}-{part['version']}".encode() for part in sbom["components"]}
        # Panic messages name the source directories of the linked crates.
        linked = set(re.findall(rb"/registry/src/[^/]+/([^/]+)/", binary))
        self.assertTrue(linked)
        self.assertEqual(linked - listed, set())
        self.assertNotIn("proptest", [part["name"] for part in sbom["components"]])


class Package(unittest.TestCase):
    def test_install_upgrade_and_remove(self):
        sh("cp release/*.deb debian/1.deb; cp upgrade/*.deb debian/2.deb")
        sh("mount -t proc proc debian/proc; echo 127.0.0.1 localhost > debian/etc/hosts")
        sh("dpkg --install /1.deb; systemctl enable jangada jangada-backup.timer", DEBIAN)
        self.assertEqual(sh("dpkg --verify jangada", DEBIAN), "")
        sh(". /usr/share/bash-completion/completions/jangada; complete -p jangada", DEBIAN)
        self.assertIn("partition", sh("jangada sim faults", DEBIAN))
        units = "/usr/lib/systemd/system/jangada*"
        # An unknown setting is only a warning.
        self.assertEqual(sh(f"systemd-analyze verify {units}", DEBIAN), "")
        security = f"systemd-analyze security --offline=true --threshold={EXPOSURE_MAX}"
        sh(f"{security} {units}.service", DEBIAN)

        with self.server():
            sh("jangada put greeting hello", DEBIAN)
            self.check_backups()
            self.configure_tls()
            sh("dpkg --install /2.deb; systemctl is-enabled jangada", DEBIAN)
            self.assertRegex(sh("dpkg-query --show jangada", DEBIAN), "-2$")
        backups = sh("ls debian/var/backups/jangada")
        self.assertNotEqual(self.backup(), 0, "there is no server")
        self.assertEqual(sh("ls debian/var/backups/jangada"), backups)
        with self.server():
            get = "set -a; . /etc/default/jangada-backup; jangada get greeting"
            self.assertIn("hello", sh(get, DEBIAN))
            self.assertEqual(self.backup(), 0)
        for name in ["jangada", "jangada-backup"]:
            self.check_system_calls(name)

        sh("dpkg --remove jangada; test ! -e /usr/bin/jangada -a -e /etc/default/jangada", DEBIAN)
        sh("dpkg --purge jangada", DEBIAN)
        self.assertEqual(sh("find /usr /etc -name '*jangada*'", DEBIAN), "/etc/jangada")
        sh("dpkg --install /2.deb", DEBIAN)
        with self.server():
            self.assertIn("hello", sh("jangada get greeting", DEBIAN))

        # The backups keep a server without data from beginning an empty cluster.
        sh("rm -r /var/lib/jangada/*", DEBIAN)
        process = self.start_unit("jangada")
        ask = "until grep -q 'there was a cluster' <(jangada status 2>&1); do sleep 0.1; done"
        sh(f'timeout {WAIT_SECONDS} bash -c "{ask}"', DEBIAN)
        process.terminate()
        process.wait(WAIT_SECONDS)

        sh(
            """rm -r /var/lib/jangada
            jangada snapshot restore /var/backups/jangada/ --data-dir /var/lib/jangada
            chown -R jangada: /var/lib/jangada""",
            DEBIAN,
        )
        with self.server():
            self.assertIn("hello", sh("jangada get greeting", DEBIAN))
        self.check_setup()

    def check_setup(self):
        """Follows the page on production, with one member."""
        sh(
            f"""rm -r /var/lib/jangada/* /var/backups/jangada/* /etc/jangada/*
            install -d -o jangada /var/lib/jangada/backups
            jangada setup m1={GATEWAY} --backup-url /var/lib/jangada/backups
            install -g jangada -m 640 m1/* /etc/jangada
            cmp admin/prometheus/alerts.yaml /usr/share/jangada/alerts.yaml""",
            DEBIAN,
        )
        process = self.start_unit("jangada")
        try:
            sh("jangada init --admin-dir admin; jangada put a 1 --admin-dir admin", DEBIAN)
            self.assertIn("bootstrap", until(lambda: sh("jangada events --admin-dir admin", DEBIAN)))
        finally:
            stop(process)

    def check_backups(self):
        sh("echo JANGADA_BACKUP_KEEP=2 >> /etc/default/jangada-backup", DEBIAN)
        sh("touch /var/backups/jangada/manual.db", DEBIAN)
        for number in range(3):
            sh(f"jangada put number {number}", DEBIAN)
            self.assertEqual(self.backup(), 0)
        kept = sh("cd debian/var/backups/jangada; ls -A | grep -v sha256$").split()
        self.assertIn("manual.db", kept)
        self.assertEqual(len(kept), 3, kept)

    def configure_tls(self):
        """Uses the examples in the settings files, for a cluster of one member."""
        sh(
            f"""jangada cert ca; jangada cert member m1 --hosts {GATEWAY}; jangada cert client root
            install -g jangada -m 640 certs/{{ca.pem,peer-ca.pem,m1-*,root-*}} /etc/jangada
            sed -i -E 's/^#([A-Z])/\\1/; s/,m2=.*//' /etc/default/jangada*""",
            DEBIAN,
        )

    def check_system_calls(self, name):
        """The unit's filters must allow all that its command has used."""

        def expand(group):
            text = sh(f"systemd-analyze syscall-filter {group}", DEBIAN)
            words = re.findall(r"^ +([@\w-]+)$", text, re.MULTILINE)
            return set().union(*(expand(word) if "@" in word else {word} for word in words))

        unit, trace = self.unit(name), Path(f"{name}.trace").read_text()
        # The trace begins before `start` enters the root.
        calls = set(re.findall(r"^\d+ +(\w+)\(", trace, re.MULTILINE))
        self.assertEqual(calls - expand(unit["SystemCallFilter"]), {"chroot"})
        families = set(re.findall(r" socket\((\w+)", trace))
        self.assertLessEqual(families, set(unit["RestrictAddressFamilies"].split()))
        self.assertFalse("PROT_WRITE|PROT_EXEC" in trace, "MemoryDenyWriteExecute forbids it")

    def unit(self, name):
        return assignments(sh(f"cat /usr/lib/systemd/system/{name}.service", DEBIAN))

    def start_unit(self, name, **variables):
        unit = self.unit(name)
        # A unit may repeat these keys.
        path = f"/usr/lib/systemd/system/{name}.service"
        lines = sh(f"sed -n s/^Environment=//p {path}", DEBIAN)
        variables |= assignments(lines) | {"PATH": "/usr/bin:/bin"}
        files = sh(f"sed -n 's/^EnvironmentFile=-*//p' {path}", DEBIAN)
        for file in files.split():
            variables |= assignments(sh(f"[ ! -e {file} ] || cat {file}", DEBIAN))
        user = sh(f"getent passwd {unit['User']}", DEBIAN).split(":")[2:4]
        writable = unit.get("ReadWritePaths") or f"/var/lib/{unit['StateDirectory']}"
        mounts = {writable: f"{DEBIAN}{writable}"}
        strace = ["strace", "-DfA", "-o", f"{name}.trace"]
        return start(DEBIAN, user, unit["ExecStart"].split(), variables, mounts, wrapper=strace)

    def backup(self):
        return self.start_unit("jangada-backup").wait(WAIT_SECONDS)

    @contextlib.contextmanager
    def server(self):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.bind("\0notify")
            manager.settimeout(WAIT_SECONDS)
            process = self.start_unit("jangada", NOTIFY_SOCKET="@notify")
            try:
                self.assertIn(b"READY=1", manager.recv(4096))
                yield
            finally:
                stop(process)


class Image(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        buildah = f"buildah --root {WORK}/images --runroot {WORK}/run --storage-driver vfs"
        sh(f"{buildah} build --isolation chroot --tag jangada release")
        sh(f'cp -a "$({buildah} mount "$({buildah} from --pull-never jangada)")" image')
        sh(f"{buildah} inspect --type image jangada > image.json")
        cls.config = json.loads(Path("image.json").read_text())["OCIv1"]["config"]
        # What a container engine adds.
        sh("chmod 755 image; mkdir -p image/{dev,proc,etc/jangada}")
        sh("cp -a /dev/{null,random,urandom} image/dev")
        Path("image/etc/hosts").write_text("127.0.0.1 localhost\n")
        resolver = f"nameserver {GATEWAY}\nsearch cluster.local\noptions ndots:5\n"
        Path("image/etc/resolv.conf").write_text(resolver)
        # Without resolver.c, no name would resolve.
        Path("image/etc/nsswitch.conf").write_text("hosts: resolve\n")

    def container(self, command, variables, mounts, user=(0, 0)):
        variables = assignments("\n".join(self.config["Env"])) | variables
        directory = self.config["WorkingDir"]
        process = start(WORK / "image", user, command, variables, mounts, directory)
        self.addCleanup(stop, process)
        return process

    def exec(self, line):
        return sh(f"chroot image /usr/local/bin/{line}")

    def test_the_default_command_reads_the_variables_of_etcd(self):
        sh("mkdir volume")
        command = self.config.get("Entrypoint", []) + self.config["Cmd"]
        self.container(command, {"ETCD_NAME": "a"}, {"/var/lib/etcd": "volume"})
        until(lambda: self.exec("etcdctl --endpoints=localhost:2379 endpoint health"))
        self.exec("etcdctl snapshot save /tmp/a.db")
        self.exec("etcdutl snapshot status /tmp/a.db")
        self.assertEqual(os.listdir("volume"), ["a.etcd"])
        self.assertIn("partition", self.exec("jangada-lab sim faults"))

    def test_a_server_without_root_is_found_by_its_name(self):
        sh("install -d -o 65532 data")
        variables = {"ETCD_LISTEN_CLIENT_URLS": f"http://{GATEWAY}:2379"}
        variables["ETCD_ADVERTISE_CLIENT_URLS"] = "http://store.default.svc:2379"
        self.container(self.config["Cmd"], variables, {"/var/lib/etcd": "data"}, (65532, 65532))
        dns = ["dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--local=/#/"]
        dns.append(f"--host-record=store.default.svc.cluster.local,{GATEWAY}")
        self.addCleanup(stop, subprocess.Popen(dns, stderr=subprocess.DEVNULL))
        until(lambda: self.exec("etcdctl --endpoints store.default.svc:2379 put a 1"))


def setUpModule():
    assert os.getpid() == 1, "these checks change mounts and networks; run packaging/test"
    sh(
        f"""touch log; mount -t tmpfs tmpfs /run
        ip link set lo up
        ip address add {GATEWAY} dev lo"""
    )


if __name__ == "__main__":
    if not unittest.main(exit=False, failfast=True).result.wasSuccessful():
        sys.exit(f"The end of the servers' log:\n{sh('tail -n 40 log')}")
