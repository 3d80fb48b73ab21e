"""The checks of lab/suites/chart/run: the alert rules, backups to S3, and the chart in operation."""

import base64
import contextlib
import itertools
import json
import re
import signal
import sys
import threading
import time
import unittest
import urllib.request
from pathlib import Path

from machine import HOST, S3, apply, kubernetes, prepare, sh, start, until

HERE = Path(__file__).parent
CHART = "release/jangada-chart-*.tgz"


def setUpModule():
    global s3
    prepare()
    sh(f"tar -xzf {CHART}; age-keygen -o key.txt; age-keygen -pq -o other-key.txt")
    s3 = S3()


def backups(url):
    listed = json.loads(sh(f"jangada snapshot list {url} --output json"))
    return [backup for backup in listed if backup["state"] != "incomplete"]


def metrics(address):
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=10) as response:
        return response.read().decode()


def step(text):
    print(f"\n  {time.strftime('%H:%M:%S')} {text}", end=" ", file=sys.stderr, flush=True)


class Files(unittest.TestCase):
    def test_the_alert_rules_fire_as_described(self):
        sh(f"promtool check rules jangada/files/alerts.yaml; cp {HERE}/alerts_test.yaml .")
        sh("promtool test rules alerts_test.yaml")

    def test_the_queries_of_the_dashboard_are_valid(self):
        panels = json.loads(Path("jangada/files/dashboard.json").read_text())["panels"]
        queries = [
            panel["targets"][0]["expr"].replace("$__rate_interval", "5m") for panel in panels
        ]
        rules = [{"record": f"panel{n}", "expr": query} for n, query in enumerate(queries)]
        Path("panels.yaml").write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
        sh("promtool check rules panels.yaml")

    def test_a_render_gives_no_order_to_begin_a_cluster(self):
        self.assertNotIn("kind: Job", sh(f"helm template {CHART}"))

    def test_values_that_cannot_work_are_refused_with_the_reason(self):
        sh(f"helm lint --strict {CHART}")
        for values, reason in [
            ("replica=5", "replica"),
            ("tls.mode=off", "certManager"),
            ("backup.url=/var/backups", "backup.volumeClaim"),
            ("storage.persistent=false", "backup.continuous"),
            ("standby.enabled=true", "restore.from"),
            ("flags.force-new-cluster=true", "force-new-cluster-on"),
            ("compaction.mode=revision", "a number of revisions"),
        ]:
            self.assertIn(reason, sh(f"! helm template {CHART} --set {values} 2>&1"))


class Backups(unittest.TestCase):
    URL = f"{S3.URL}/alone/"
    CLIENT = "127.0.0.1:3379"

    def failures(self):
        return int(
            re.search(r"^jangada_backup_failures_total (\d+)", metrics(self.CLIENT), re.M)[1]
        )

    def test_a_killed_store_costs_no_backup_and_age_reads_them(self):
        urls = f"--listen-client-urls http://{self.CLIENT} --listen-peer-urls http://127.0.0.1:3380"
        server = (
            f"jangada server --data-dir alone {urls} --advertise-client-urls http://{self.CLIENT}"
        )
        jangada = f"jangada --endpoints {self.CLIENT}"
        member = start("alone", server)
        until(lambda: sh(f"{jangada} put first 1"))
        # Enough for several parts, so that an upload takes a while.
        for number in range(100):
            sh(f"head -c 1000000 /dev/urandom | {jangada} put large/{number}")
        saved = f"{self.URL}saved.db.age"
        sh(f"{jangada} snapshot save {saved} --backup-key-file key.txt")
        member.terminate()
        member.wait()
        schedule = "--backup-interval 5s --backup-keep 2 --backup-keep-daily 0"
        member = start(
            "alone", f"{server} --backup-url {self.URL} {schedule} --backup-key-file key.txt"
        )
        self.addCleanup(member.kill)
        until(lambda: backups(self.URL))

        # The store is killed once it has accepted a part of an upload.
        uploads = f"http://{HOST}:8888/buckets/backups/.uploads/"

        def entries(url):
            request = urllib.request.Request(url, headers={"Accept": "application/json"})
            listing = json.load(urllib.request.urlopen(request))["Entries"] or []
            return [entry["FullPath"].rpartition("/")[2] for entry in listing]

        until(lambda: any(entries(f"{uploads}{it}/") for it in entries(uploads)))
        s3.kill()
        until(lambda: self.failures())
        self.assertIn("cannot list, take or verify backups", Path("alone.log").read_text())
        sh(f"{jangada} put during outage")
        # The member must not prune while the earlier backups are verified.
        member.send_signal(signal.SIGSTOP)
        s3.start()
        before = until(lambda: backups(self.URL))
        for backup in before:
            until(lambda: sh(f"jangada snapshot status {backup['url']} --backup-key-file key.txt"))
        member.send_signal(signal.SIGCONT)

        until(lambda: (now := backups(self.URL)) and len(now) == 2 and before[-1] not in now)
        member.kill()
        newest = backups(self.URL)[-1]["url"]
        for options in ["", "--backup-key-file other-key.txt"]:
            self.assertIn("key", sh(f"! jangada snapshot status {newest} {options} 2>&1"))
        sh("cat other-key.txt key.txt > both-keys.txt")
        sh(f"jangada snapshot status {saved} --backup-key-file both-keys.txt")
        plain = newest.replace("s3://", f"http://{HOST}:8888/buckets/")
        urllib.request.urlretrieve(plain, "newest.age")
        sh("age --decrypt --identity key.txt --output newest.db newest.age")
        status = "jangada snapshot status --output json"
        self.assertEqual(
            sh(f"{status} newest.db"), sh(f"{status} {self.URL} --backup-key-file key.txt")
        )
        sh(f"jangada snapshot restore {self.URL} --backup-key-file key.txt --data-dir restored")
        self.addCleanup(start("restored", server.replace("alone", "restored")).kill)
        self.assertIn("outage", until(lambda: sh(f"{jangada} get during")))


class Release:
    """An installed chart, and a client that reaches its pods from the machine."""

    def __init__(self, name, **values):
        self.name, self.values = name, values
        Path(f"{name}.json").write_text(json.dumps(values))
        sh(f"helm install {name} {CHART} --values {name}.json --wait --wait-for-jobs")
        self.jangada = "jangada --timeout 5s --endpoints "
        scheme = "http" if values.get("tls", {}).get("mode") == "none" else "https"
        domain = f"{name}-peers.default.svc.cluster.local"
        self.jangada += ",".join(f"{scheme}://{name}-{n}.{domain}:2379" for n in range(3))
        if scheme == "https":
            for option, key in [("cacert", "ca.crt"), ("cert", "tls.crt"), ("key", "tls.key")]:
                Path(f"{name}.{key}").write_text(self.secret("client", key))
                self.jangada += f" --{option} {name}.{key}"

    def secret(self, ending, key):
        data = json.loads(sh(f"kubectl get secret {self.name}-{ending} --output json"))["data"]
        return base64.b64decode(data[key]).decode()

    def upgrade(self, settings):
        sh(f"helm upgrade {self.name} {CHART} --reuse-values --set {settings}")

    def settled(self, count):
        """Waits until there are `count` ready pods and voters. Returns their IDs by name."""

        def members():
            sh(f"kubectl rollout status statefulset/{self.name} --timeout 10s")
            listed = json.loads(sh(f"{self.jangada} member list --output json"))["members"]
            assert not any(member.get("isLearner") for member in listed), listed
            return len(listed) == count and {member["name"]: member["ID"] for member in listed}

        return until(members)

    def pods_with(self, argument):
        pods = json.loads(sh("kubectl get pods --output json"))["items"]
        return sum(argument in pod["spec"]["containers"][0]["args"] for pod in pods)

    def lose_volumes(self, *numbers):
        pods = " ".join(f"pod/{self.name}-{number}" for number in numbers)
        claims = pods.replace("pod/", "pvc/data-")
        sh(f"kubectl delete {claims} --wait=false; kubectl delete {pods} --grace-period 1")

    def keys(self, prefix):
        return set(sh(f"{self.jangada} get {prefix} --prefix --keys-only").split())


class Writer(threading.Thread):
    """Writes new keys without a pause, and keeps the revisions of those that were acknowledged."""

    def __init__(self, release):
        super().__init__(daemon=True)
        self.release, self.acknowledged, self.failed, self.is_running = release, {}, 0, True
        self.start()

    def run(self):
        for number in itertools.takewhile(lambda _: self.is_running, itertools.count()):
            try:
                response = sh(f"{self.release.jangada} put load/{number} x --output json")
                self.acknowledged[f"load/{number}"] = json.loads(response)["header"]["revision"]
            except AssertionError:
                self.failed += 1
            time.sleep(0.02)

    def check(self):
        """Waits for another write, and then looks for all of them."""
        count = len(self.acknowledged)
        until(lambda: count < len(self.acknowledged))
        expected = set(self.acknowledged.copy())
        lost = expected - until(lambda: self.release.keys("load/"))
        assert not lost, f"acknowledged writes are lost: {lost}"
        print(f"{len(expected)} writes kept, {self.failed} failed", end="", file=sys.stderr)


class Chart(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.enterClassContext(kubernetes())
        sh("kubectl create --filename definitions")
        sh("kubectl wait crd --all --for condition=Established")
        sh("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        sh("kubectl create secret generic key --from-file key.txt")
        metadata = {"name": "s3"}
        apply(
            {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": S3.VARIABLES}
        )

    @contextlib.contextmanager
    def installed(self, name, **values):
        values["spread"] = {"nodes": "ScheduleAnyway"}
        try:
            yield Release(name, resources={"requests": {"cpu": "10m"}}, **values)
        except BaseException:
            logs = "kubectl logs --selector app.kubernetes.io/name=jangada --prefix --tail 30"
            print(sh(f"kubectl get pods,pvc; kubectl events | tail -n 20; {logs} || true"))
            raise
        finally:
            sh(f"helm uninstall {name} --ignore-not-found")

    def test_the_members_serve_consuls_api(self):
        values = {"tls": {"mode": "none"}, "consul": {"enabled": True}}
        with self.installed("jangada-consul", **values) as release:
            release.settled(3)
            pod = "jangada-consul-0.jangada-consul-peers.default.svc.cluster.local"
            sh(f"""curl -fX PUT {pod}:8500/v1/agent/service/register -d '{{"Name": "web"}}'""")
            self.assertEqual(len(release.keys("/consul/service/web/")), 1)
            self.assertIn("8500/TCP,8600/UDP,8600/TCP", sh("kubectl get service jangada-consul"))

    def test_no_upgrade_or_rollback_begins_a_second_cluster(self):
        with self.installed("jangada-once", tls={"mode": "none"}) as release:
            release.settled(3)
            release.lose_volumes(0, 1, 2)
            logs = "kubectl logs jangada-once-0"
            until(lambda: "run 'jangada init' once" in sh(logs))
            release.upgrade("disruptionBudget.enabled=false")
            until(lambda: "jangada-once-init" not in sh("kubectl get jobs,pods"))
            sh("helm rollback jangada-once 1")
            sh("kubectl wait job/jangada-once-init --for condition=Complete --timeout 300s")
            self.assertNotIn("bootstrapping", sh(logs))

            sh("kubectl exec jangada-once-0 -- jangada init --data-dir /var/lib/jangada/data")
            release.settled(3)

    def test_the_cluster_heals_and_scales_under_load(self):
        url = f"{S3.URL}/jangada/"
        backup = {"url": url, "interval": "10s", "credentialsSecret": "s3", "keySecret": "key"}
        monitoring = {"serviceMonitor": True, "rules": True, "dashboard": True}
        values = {"backup": backup, "restore": {"from": url}, "monitoring": monitoring}
        flags = {"audit-log": "stdout"}
        with self.installed("jangada", auth={"enabled": True}, flags=flags, **values) as release:
            step("install")
            writer = Writer(release)
            first = release.settled(3)
            self.assertIn("true", sh("kubectl exec jangada-0 -- jangada auth status"))
            sh(f"{release.jangada} --user root:{release.secret('root', 'password')} user list")
            writer.check()
            self.check_metrics()

            step("a rolling restart")
            pods = "kubectl get pods --output jsonpath={.items[*].metadata.uid}"
            pods += " --selector app.kubernetes.io/component=member"
            before, certificate = set(sh(pods).split()), release.secret("peer", "tls.crt")
            self.assertEqual(release.pods_with("--hold-cluster-version=true"), 0)
            release.upgrade("holdClusterVersion=true")
            until(lambda: before.isdisjoint(sh(pods).split()))
            self.assertEqual(release.settled(3), first)
            self.assertEqual(release.pods_with("--hold-cluster-version=true"), 3)
            self.assertEqual(release.secret("peer", "tls.crt"), certificate)
            writer.check()

            step("one volume is lost")
            release.lose_volumes(0)
            until(lambda: release.settled(3)["jangada-0"] != first["jangada-0"])
            three, before = release.settled(3), sh(pods)
            self.assertEqual(three | {"jangada-0": first["jangada-0"]}, first)
            writer.check()

            for size in [5, 3, 5, 3]:
                step(f"{size} members")
                release.upgrade(f"replicas={size}")
                self.assertLessEqual(three.items(), release.settled(size).items())
                writer.check()
            until(lambda: sh(pods) == before)
            with self.assertRaisesRegex(AssertionError, "no majority"):
                release.upgrade("replicas=1")

            step("all volumes are lost")
            status = f"{release.jangada} get load --output json"
            old = json.loads(sh(status))["header"]
            until(lambda: old["revision"] <= backups(url)[-1]["revision"])
            release.lose_volumes(0, 1, 2)
            writer.is_running = False
            until(lambda: not three.items() & release.settled(3).items())
            new = json.loads(sh(status))["header"]
            last = [it for it in backups(url) if it["cluster_id"] == old["cluster_id"]][-1]
            written = writer.acknowledged.copy()
            saved = {key for key, revision in written.items() if revision <= last["revision"]}
            self.assertLessEqual(saved, release.keys("load/"))
            self.assertNotEqual(new["cluster_id"], old["cluster_id"])
            self.assertGreater(new["revision"], 1000 * last["revision"])
            self.assertIn("true", sh("kubectl exec jangada-0 -- jangada auth status"))
            print(f"all {len(saved)} writes of the last backup are back", end=" ", file=sys.stderr)

    def test_without_volumes_the_cluster_outlasts_one_pod_and_all(self):
        url = f"{S3.URL}/fleeting/"
        values = {
            "storage": {"persistent": False},
            "backup": {"url": url, "continuous": True, "credentialsSecret": "s3"},
            "restore": {"from": url},
            "extraVolumes": [{"name": "extra", "secret": {"secretName": "key"}}],
            "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
            "flags": {"backup-key-file": "/extra/key.txt"},
        }
        with self.installed("jangada-fleeting", **values) as release:
            release.settled(3)
            for pods in ("1", "012"):
                put = json.loads(until(lambda: sh(f"{release.jangada} put kept/{pods} 1 -o json")))
                until(lambda: put["header"]["revision"] <= backups(url)[-1]["last_revision"])
                sh("kubectl delete pod " + " ".join(f"jangada-fleeting-{pod}" for pod in pods))
                release.settled(3)
            self.assertEqual(release.keys("kept/"), {"kept/1", "kept/012"})

        # An install beside backups restores them, and its Job succeeds.
        until(lambda: "jangada-fleeting" not in sh("kubectl get pods"))
        with self.installed("jangada-fleeting", **values) as release:
            release.settled(3)
            self.assertEqual(release.keys("kept/"), {"kept/1", "kept/012"})

    def check_metrics(self):
        """The alerts and the dashboard name no metric that a member lacks."""
        address = sh("kubectl get pod jangada-0 --output jsonpath={.status.podIP}")
        served = set(re.findall(r"^# TYPE (\w+)", metrics(f"{address}:2381"), re.M))
        text = sh("kubectl get prometheusrule,configmap --output json")
        used = set(re.findall(r"\b((?:etcd|jangada|grpc|process)_\w+?)(?:_bucket)?\{", text))
        self.assertGreater(len(used), 20)
        self.assertEqual(used - served, set())

    def test_a_named_survivor_takes_over_after_most_volumes_are_lost(self):
        with self.installed("jangada-lost", tls={"clientCertificates": False}) as release:
            survivor = release.settled(3)["jangada-lost-1"]
            sh("kubectl exec jangada-lost-1 -- jangada put kept 1")
            release.lose_volumes(0, 2)
            until(lambda: "has lost its majority" in sh("kubectl logs jangada-lost-0"))
            release.upgrade("flags.force-new-cluster-on=jangada-lost-1")
            sh("kubectl delete pod jangada-lost-1")
            members = release.settled(3)
            release.upgrade("flags.force-new-cluster-on=")
            self.assertEqual(release.settled(3), members)
            self.assertEqual((members["jangada-lost-1"], release.keys("k")), (survivor, {"kept"}))

    def test_a_standby_follows_its_source_and_takes_over(self):
        source = f"http://{HOST}:4379"
        urls = f"--listen-client-urls {source} --listen-peer-urls http://127.0.0.1:4380"
        server = start(
            "source", f"jangada server --data-dir source {urls} --advertise-client-urls {source}"
        )
        self.addCleanup(server.kill)
        snapshot = f"{S3.URL}/source.db"
        until(lambda: sh(f"jangada --endpoints {source} put moved/before 1"))
        sh(f"jangada --endpoints {source} snapshot save {snapshot}")
        values = {"tls": {"mode": "none"}, "backup": {"credentialsSecret": "s3"}}
        values |= {"restore": {"from": snapshot}, "standby": {"enabled": True, "source": [source]}}
        with self.installed("jangada-new", **values) as release:
            members = release.settled(3)
            sh(f"jangada --endpoints {source} put moved/after 1")
            until(lambda: release.keys("moved/") == {"moved/before", "moved/after"})
            self.assertIn("standby", sh(f"! {release.jangada} put early 1 2>&1"))
            finish = f"jangada migrate --from {source} --finish"
            sh(f"kubectl exec deployment/jangada-new-migrate -- {finish}")
            release.upgrade("standby.enabled=false,restore.from=")
            self.assertEqual(release.settled(3), members)
            until(lambda: sh(f"{release.jangada} put late 1"))

    def test_the_objects_for_cert_manager_are_valid(self):
        for values in ["", ",tls.issuerRef.kind=ClusterIssuer,tls.issuerRef.name=ca"]:
            objects = f"helm template other {CHART} --set tls.mode=certManager{values}"
            created = sh(f"{objects} | kubectl create --dry-run=server --validate=strict -f -")
            for name in ["server", "peer", "client"]:
                self.assertIn(f"certificate.cert-manager.io/other-jangada-{name} ", created)


if __name__ == "__main__":
    if not unittest.main(exit=False, failfast=True, warnings="ignore").result.wasSuccessful():
        sys.exit(f"The ends of the logs:\n{sh('tail -n 8 *.log | cut -c -300')}")
