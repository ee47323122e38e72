"""Runs the processes of the rendered chart, with its flags, files and order. `Short` is for every run, `Long` for FLOTTE_LONG=1."""

import base64
import contextlib
import hmac
import json
import re
import shutil
import signal
import socket
import subprocess
import unittest
from functools import partial

import kubelet
import node_logs
from api_server import ApiServer
from helm import FLOTTE, Failed, main, render, run
from kubelet import HOST, WORKDIR, files_of, until
from release import SET, Release

RESTART = {"extraConfig": "[cluster]\ndrain_timeout_s = 3", "zones": {"source": "auto"}}
NODE_TLS = ("Secret", "flotte-node-tls")


def names(count):
    return [f"flotte-{ordinal}" for ordinal in range(count)]


def certificates(*hosts):
    """The files of `flotte config dev-certs`."""
    workdir = WORKDIR / f"certs-{next(kubelet.numbers)}"
    run(FLOTTE, "config", "dev-certs", workdir, *(f"--host={host}" for host in hosts))
    return {file.name: file.read_text() for file in workdir.iterdir()}


class Case(unittest.TestCase):
    def setUp(self):
        self.release = Release()
        self.addCleanup(shutil.rmtree, self.release.kubelet.claims, ignore_errors=True)
        self.addCleanup(self.check_nodes)
        self.addCleanup(self.release.close)

    def check_nodes(self):
        for pod in self.release.kubelet.all_pods:
            node_logs.collect(pod.log, pod.name)
        problems = "\n".join(node_logs.problems)
        node_logs.problems.clear()
        if problems:
            self.fail(problems)

    def run(self, result=None):
        before = len(result.failures + result.errors)
        super().run(result)
        if len(result.failures + result.errors) > before:
            for pod in self.release.kubelet.all_pods[-6:]:
                print(f"-- {pod.name}, exit codes {pod.exits}", *pod.log.read_text().splitlines()[-5:], sep="\n")

    @contextlib.contextmanager
    def nothing_is_lost(self):
        load = self.release.start_load()
        yield
        load.process.send_signal(signal.SIGINT)
        result = json.loads(self.release.finish(load).splitlines()[-1])
        self.assertTrue(result["kept"] and result["acknowledged"] > 0 and result["reconnects"] > 0, result)
        print(f"{result['acknowledged']} acknowledged, {result['reconnects']} reconnects, none lost")

    def secret(self, name, files):
        self.release.objects["Secret", name] = {"kind": "Secret", "stringData": files}
        self.release.kubelet.sync_volumes()

    def helm_test(self, listeners=1):
        self.assertEqual(len(self.release.run_hooks(self.release.rendered, "test")), listeners)

    def assert_members(self, count):
        self.assertEqual(sorted(self.release.members()), names(count))
        self.assertEqual(len({self.release.ctl("status", pod=name)["cluster_id"] for name in names(count)}), 1)

    def transports(self):
        metrics = "".join(until("metrics", partial(pod.get, "admin", "/metrics")) for pod in self.release.nodes())
        return set(re.findall(r'^flotte_cluster_connections\{.*transport="(\w+)".*\} [1-9]', metrics, re.M))


class Short(Case):
    def test_install_roll_and_scale_under_load(self):
        release = self.release
        release.kubelet.zones = dict(zip(names(3), "abc"))
        # As an earlier chart: no zones, and eight groups.
        release.upgrade({"zones": {"source": "none"}, "growsTo": 8})
        self.assertEqual(self.transports(), {"tls"})
        members, certs, before = release.members(), release.objects[NODE_TLS], release.nodes()
        with self.nothing_is_lost():
            release.upgrade(RESTART)
            until("any zone may fail", lambda: release.ctl("status")["survives"]["any_zone"])
            self.assertEqual([node["zone"] for node in release.ctl("status")["nodes"]], ["a", "b", "c"])
            self.assertEqual(len(release.ctl("groups")["items"]), 8)
            self.assertEqual([pod.exits for pod in before], [[0]] * 3, "each node was stopped once")
            self.assertEqual(release.members(), members, "no node has left")
            first = release.pods["flotte-0"]
            release.upgrade(RESTART | {"replicas": 1})
            self.assert_members(1)
            release.upgrade(RESTART)
            self.assert_members(3)
            self.assertEqual(first.exits, [], "scaling restarts no node")
        self.assertEqual(release.objects[NODE_TLS], certs)
        self.helm_test()

    def test_a_sync_that_would_drop_the_required_anti_affinity_of_an_older_chart_is_refused(self) -> None:
        def sync(chart: str, before: str, after: str) -> None:
            found = self.release.objects[SET] = render({"antiAffinity": before})[SET]
            found["metadata"]["labels"]["helm.sh/chart"] = f"flotte-{chart}"
            self.release.run_hooks(render({"antiAffinity": after}), "pre-upgrade")

        sync("0.3.0", "required", "required")
        sync("0.3.0", "required", "spread")
        sync("0.4.0", "", "")
        sync("0.5.0", "required", "")
        with self.assertRaisesRegex(Failed, "Set antiAffinity to required"):
            sync("0.3.0", "required", "")

    def test_a_sync_or_rollback_to_a_smaller_size_is_refused_if_either_side_has_an_autoscaler(self) -> None:
        def sync(before: dict, after: dict) -> None:
            self.release.objects[SET] = render(before | {"replicas": 5})[SET]
            self.release.run_hooks(render(after), "pre-rollback")

        scaled = {"autoscaling": {"enabled": True}}
        sync(scaled, {"replicas": 5})
        for before, after in ((scaled, scaled), (scaled, {}), ({}, scaled)):
            with self.assertRaisesRegex(Failed, "has 5 pods, and does not shrink to 3"):
                sync(before, after)

    def test_a_node_starts_without_a_zone_if_its_machine_has_none_or_the_search_fails(self):
        release = self.release

        def zone_after(source):
            release.upgrade({"replicas": 1, "zones": {"source": source}})
            return release.ctl("status")["nodes"][0]["zone"]

        self.assertIsNone(zone_after("podLabel"))
        self.assertEqual(len(release.ctl("groups")["items"]), 12)
        self.assertIsNone(zone_after("endpoints"))
        release.kubelet.zones = {"flotte-0": "a"}
        del release.objects["RoleBinding", "flotte-zone"]
        release.objects[SET]["spec"]["template"]["spec"]["initContainers"][0]["args"][-1] = "--timeout=1"
        release.reconcile()
        self.assertRegex(release.pods["flotte-0"].log.read_text(), "403.*\n.*keeps its last zone")
        self.assertEqual(zone_after("podLabel"), "a")

    def test_sinks_are_set_with_and_without_tokens_and_never_removed(self) -> None:
        release, certs = self.release, certificates()
        plain = {"topics": ["a/#"], "queue_max_bytes": 8 << 30, "http": {"url": f"http://{HOST}:9000"}}
        role = {"rules": [{"effect": "allow", "topics": ["a/%u"]}]}
        release.upgrade({"replicas": 1, "sinks": {"declared": {"changed": plain, "kept": plain}}, "declared": {"roles": {"device": role}}})
        self.assertEqual(release.ctl("roles")["items"], [role | {"name": "device"}])
        release.ctl("sinks", "pause", "changed")

        run(FLOTTE, "token", "new", WORKDIR / "viewers", "ops", "--role", "viewer")
        tokens = (WORKDIR / "viewers").read_text()
        self.secret("admin", {"tls.crt": certs["server.pem"], "tls.key": certs["server.key"], "tokens": tokens})
        self.secret("sinks", {"login": "Authorization: Token secret"})
        admin = {"tokens": {"existingSecret": "admin"}, "tls": {"existingSecret": "admin"}}
        files = {"broken": "missing", "changed": "login"}
        declared = {name: plain | {"http": plain["http"] | {"headers_file": file}} for name, file in files.items()}
        sinks = {"existingSecret": "sinks", "declared": declared, "timeoutSeconds": 10}
        with self.assertRaisesRegex(Failed, "broken: .*headers_file"):
            release.upgrade({"replicas": 1, "admin": admin, "sinks": sinks, "declared": {"bans": [{"kind": "user", "value": "gone"}]}})
        self.assertEqual([ban["value"] for ban in release.ctl("bans")["items"]], ["gone"])
        found = {one["name"]: (one["paused"], one["http"].get("headers_file")) for one in release.ctl("sinks")["items"]}
        self.assertEqual(found, {"changed": (True, "login"), "kept": (False, None)})

    def test_a_birth_from_mqtt_sn_is_stored_and_crosses_a_bridge_whose_files_are_in_a_secret(self):
        release, certs, workdir = self.release, certificates(HOST), WORKDIR / "remote"
        workdir.mkdir()
        for name, text in certs.items():
            (workdir / name).write_text(text)
        run(FLOTTE, "passwd", workdir / "passwords", "site", input="secret\n")
        (workdir / "flotte.toml").write_text(f"""
            node.data_dir = "data"
            auth.password-file.file = "passwords"
            [[listener]]
            protocol = "mqtts"
            bind = "{HOST}:8883"
            tls = {{ cert = "server.pem", key = "server.key", client_ca = "ca.pem", client_cert = "required" }}
        """)
        with open(workdir / "remote.log", "wb") as log:
            remote = subprocess.Popen([FLOTTE, "serve", "--config=flotte.toml"], cwd=workdir, env={}, stdout=log, stderr=log)
        self.addCleanup(node_logs.collect, workdir / "remote.log")
        self.addCleanup(remote.wait)
        self.addCleanup(node_logs.stop, "remote", remote)
        self.secret("cloud", certs | {"password": "secret"})
        release.upgrade({
            "replicas": 1,
            "listeners": {"mqtt-sn": {"enabled": True, "users": [{"network": HOST, "client": "meter-*", "user": "meters"}]}},
            "extraSecrets": ["cloud"],
            "extraConfig": f"""
                [[bridge]]
                name = "cloud"
                address = "mqtts://{HOST}:8883"
                username = "site"
                password_file = "/etc/flotte/secrets/cloud/password"
                [[bridge.topics]]
                filter = "spBv1.0/#"
                [bridge.tls]
                ca = "/etc/flotte/secrets/cloud/ca.pem"
                cert = "/etc/flotte/secrets/cloud/client.pem"
                key = "/etc/flotte/secrets/cloud/client.key"
                [sparkplug]
                aware = true
            """,
        })  # fmt: skip
        until("the bridge is up", lambda: "the bridge is up" in release.pods["flotte-0"].log.read_text())
        topic, birth = "spBv1.0/plant/NBIRTH/press", "\x12\x09\x0a\x05bdSeq\x58\x07"
        publish = [FLOTTE, "pub", "--sn", "-h", release.pods["flotte-0"].address, "-t", topic, "-q1", "-r", "-s"]
        with self.assertRaises(Failed):
            run(*publish, "-i", "stranger", input=birth)
        run(*publish, "-i", "meter-1", input=birth)
        self.assertIn("meter-1", json.dumps(release.ctl("sparkplug")))
        login = ["--cafile=ca.pem", "--cert=client.pem", "--key=client.key", "-u", "site", "-P", "secret"]
        self.assertIn(birth, run(FLOTTE, "sub", "-h", HOST, "-p8883", *login, "-t", topic, "-C1", cwd=workdir))


class Long(Case):
    def test_a_single_node_grows_and_no_second_cluster_is_founded(self):
        release = self.release
        release.upgrade({"replicas": 1})
        self.helm_test()
        # The worst case: a new pod reads the file for one replica, and cannot reach the first.
        release.kubelet.delete("flotte-0")
        early = release.start("flotte-1")
        until("the new node waits", lambda: "looking for a cluster to join" in early.log.read_text())
        release.upgrade({"replicas": 3})
        self.assert_members(3)
        self.helm_test()

    def test_five_shrink_to_three_during_a_roll_and_grow_on_their_old_volumes(self):
        release = self.release
        release.upgrade({"replicas": 5})
        with self.nothing_is_lost():
            release.upgrade(RESTART)
            self.assert_members(3)
            release.upgrade(RESTART | {"replicas": 5})
            self.assert_members(5)
        self.assertEqual(list(release.kubelet.claims.glob("*/left-*")), [])

    def test_an_interrupted_scale_in_can_be_undone_and_repeated(self):
        release = self.release
        release.upgrade({})
        with self.nothing_is_lost():
            for replicas in (3, 2):
                release.run_hooks(render({"replicas": 2}), "pre-upgrade")
                self.assertEqual(release.ctl("status", pod="flotte-2")["state"], "left")
                self.assertTrue(release.pods["flotte-2"].passes("liveness") and not release.pods["flotte-2"].is_ready())
                release.upgrade({"replicas": replicas})
                self.assert_members(replicas)

    def test_scale_in_waits_for_nodes_that_stay_and_removes_a_dead_one_that_goes(self):
        release = self.release

        def kill(name):
            release.pods[name].stop(how=signal.SIGKILL)
            until(f"{name} is down", lambda: "down" in [node["state"] for node in release.ctl("status")["nodes"]])
            release.kubelet.delete(name)

        release.upgrade({})
        with self.nothing_is_lost():
            kill("flotte-1")
            with self.assertRaisesRegex(Failed, "flotte cannot shrink to 2: flotte-1 is down"):
                release.upgrade({"replicas": 2, "scaleIn": {"timeoutSeconds": 10}})
            self.assertEqual((release.objects[SET]["spec"]["replicas"], sorted(release.members())), (3, names(3)))
            release.upgrade({})
            kill("flotte-2")
            release.upgrade({"replicas": 1})
            self.assert_members(1)
            # It learns of its removal and exits. The next start joins as a new member.
            release.kubelet.expected_exits["flotte-2"] = (1, 73)
            release.upgrade({})
            self.assert_members(3)

    def test_a_node_that_joins_again_before_the_set_shrinks_is_removed_by_the_next_upgrade(self):
        release = self.release
        release.upgrade({"replicas": 4})
        release.run_hooks(render({}), "pre-upgrade")
        release.kubelet.delete("flotte-3")
        release.reconcile()
        self.assert_members(4)
        release.objects[SET]["spec"]["replicas"] = 3
        release.reconcile()
        until("flotte-3 is down", lambda: "down" in [node["state"] for node in release.ctl("status")["nodes"]])
        release.upgrade({})
        self.assert_members(3)

    def test_a_deleted_set_is_not_created_too_small_while_its_pods_lack_a_quorum_or_an_answer(self) -> None:
        release = self.release
        release.upgrade({})
        del release.objects[SET]
        smaller = render({"replicas": 1, "scaleIn": {"timeoutSeconds": 10}})
        for name in ("flotte-1", "flotte-2"):
            release.pods[name].stop(how=signal.SIGKILL)
        until("the quorum is lost", lambda: release.ctl("status")["state"] != "up")
        with self.assertRaisesRegex(Failed, "flotte-2 is a member of the cluster.*pending-rollback"):
            release.run_hooks(smaller, "pre-upgrade")
        release.pods["flotte-0"].stop(how=signal.SIGKILL)
        with self.assertRaisesRegex(Failed, "its pods do not say"):
            release.run_hooks(smaller, "pre-upgrade")
        for name in names(3):
            release.kubelet.delete(name)
        release.run_hooks(smaller, "pre-upgrade")

    def test_evictions_and_a_reinstall_keep_members_and_secrets(self):
        release = self.release
        release.upgrade({})
        members, certs = release.members(), release.objects[NODE_TLS]
        with self.nothing_is_lost():
            release.kubelet.delete("flotte-2")
            release.reconcile()
            release.uninstall()
            release.upgrade({})
            # The hook must not block an upgrade that could repair a cluster without any running node.
            for name in names(3):
                release.kubelet.delete(name)
            release.upgrade({})
        self.assertEqual((release.members(), release.objects[NODE_TLS]), (members, certs))

    def test_node_tls_is_turned_on_and_its_ca_is_replaced_under_load(self):
        release = self.release
        release.upgrade(RESTART | {"nodeTls": {"enabled": False}})
        self.assertEqual(self.transports(), {"plain"})
        with self.nothing_is_lost():
            release.upgrade(RESTART | {"nodeTls": {"allowPlain": True}})
            until("no connection is plain", lambda: self.transports() == {"tls"})
            release.upgrade(RESTART)
            files, new = dict(release.objects[NODE_TLS]["stringData"]), certificates()
            steps = [{"ca.crt": files["ca.crt"] + new["ca.pem"]}, {"tls.crt": new["node.pem"], "tls.key": new["node.key"]}]
            for count, change in enumerate([*steps, {"ca.crt": new["ca.pem"]}], 1):
                files = files | change
                self.secret(NODE_TLS[1], files)
                reloads = lambda pod: len(re.findall("reloaded.*node certificates", pod.log.read_text()))
                until("all nodes reload", lambda: [reloads(pod) for pod in release.nodes()] == [count] * 3)
            release.wait_until_ready()
        self.assertEqual([pod.exits for pod in release.nodes()], [[]] * 3)
        self.helm_test()

    def test_tokens_alone_let_clients_in(self):
        def encoded(data):
            return base64.urlsafe_b64encode(data).decode().rstrip("=")

        key = "k" * 32
        token = encoded(b'{"alg":"HS256"}') + "." + encoded(b'{"sub":"alice","exp":9999999999}')
        token += "." + encoded(hmac.digest(key.encode(), token.encode(), "sha256"))
        self.secret("jwt", {"key": key})
        self.release.upgrade({
            "replicas": 1,
            "extraSecrets": ["jwt"],
            "extraConfig": '[auth.jwt]\nsecret_file = "/etc/flotte/secrets/jwt/key"',
            "acl": {"rules": '[[rule]]\neffect = "allow"\nuser = "alice"'},
            "test": {"username": "alice", "password": token},
        })  # fmt: skip
        self.helm_test()

    def test_a_hook_without_its_rights_fails_and_says_why(self):
        rendered = render({})
        del rendered["RoleBinding", "flotte-first-user"]
        with self.assertRaisesRegex(Failed, "403 Forbidden: flotte-first-user cannot"):
            self.release.run_hooks(rendered, "pre-install")

    def test_all_listeners_users_rules_and_the_admin_port_work(self):
        release, certs = self.release, certificates("flotte-0.flotte-headless")
        for name, own in (("tls", "server"), ("device", "client")):
            self.secret(name, {"tls.crt": certs[f"{own}.pem"], "tls.key": certs[f"{own}.key"], "ca.crt": certs["ca.pem"]})
        token = run(FLOTTE, "token", "new", WORKDIR / "tokens", "ops", "--role", "viewer")
        self.secret("tokens", {"tokens": (WORKDIR / "tokens").read_text(), "ops": token})
        run(FLOTTE, "passwd", WORKDIR / "passwords", "alice", input="secret\n")
        values = {
            "listeners": {
                "mqtts": {"enabled": True, "clientCert": "required"},
                "ws": {"enabled": True},
                "wss": {"enabled": True},
            },
            "tls": {"existingSecret": "tls", "clientCa": {"existingSecret": "tls"}},
            "loadBalancer": {"enabled": True, "proxyProtocol": {"enabled": True, "proxies": [f"{HOST}/32"]}},
            "auth": {"users": dict([(WORKDIR / "passwords").read_text().strip().split(":")]), "certificate": True},
            "acl": {"rules": '[[rule]]\neffect = "allow"\ntopics = ["flotte-verify/#"]'},
            "admin": {"tokens": {"existingSecret": "tokens"}, "tls": {"existingSecret": "tls"}},
            "test": {"username": "alice", "password": "secret", "clientCertSecret": "device"},
        }
        release.upgrade(values)
        self.helm_test(listeners=4)
        first = release.pods["flotte-0"]
        with socket.create_connection((first.address, 11883), timeout=kubelet.PATIENCE_S) as balancer:
            connect = b"\x10\x1c\0\4MQTT\4\xc2\0\0" + b"\0\1c" + b"\0\5alice" + b"\0\6secret"
            balancer.sendall(b"PROXY TCP4 192.0.2.7 192.0.2.1 4000 1883\r\n" + connect)
            self.assertEqual(balancer.recv(4), b"\x20\2\0\0")
            remote = ["--url=https://flotte-0.flotte-headless:8080", "--cafile=/etc/flotte/tls/ca.crt"]
            client = release.ctl(*remote, "--token-file=/etc/flotte/tokens/ops", "clients", "show", "c", pod="flotte-1")
            self.assertIn("192.0.2.7", json.dumps(client))
        # New rules apply without a restart, and `helm test` can fail.
        release.upgrade(values | {"acl": {"rules": '[[rule]]\neffect = "deny"'}})
        until("all nodes reload", lambda: all("reloaded" in pod.log.read_text() for pod in release.nodes()))
        self.assertEqual(first.exits, [])
        with self.assertRaisesRegex(Failed, "flotte-test-mqtt"):
            self.helm_test()


if __name__ == "__main__":
    kubelet.boot()
    ApiServer.create_certificates()
    main()
