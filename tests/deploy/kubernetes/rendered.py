"""Checks what the chart and the kustomize base render. No node runs here: see running.py."""

import concurrent.futures
import functools
import json
import os
import pathlib
import re
import shutil
import tempfile
import unittest

import kubernetes_validate
import tomli
import yaml
from helm import CHART, FLOTTE, HELMS, ROOT, Failed, config, config_text, events, main, of_kind, parse, read_values, render
from helm import run, template
from lookup import running

# The commit of each release, from the changelog's table of formats.
RELEASES = dict(re.findall(r"^\| (\d+\.\d+\.\d+) \| ([0-9a-f]{7,}) \|", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE))
KUBERNETES = [f"1.{minor}" for minor in range(29, 38)]
EVERYTHING = read_values("tests/deploy/kubernetes/everything.yaml")
JWT_ONLY = {"extraSecrets": ["jwt"], "extraConfig": '[auth.jwt]\nkey_file = "/etc/flotte/secrets/jwt/key.pem"'}
HTTP_ONLY = {"extraConfig": '[auth.http]\nurl = "https://login.example/mqtt"'}
GATEWAY = {"listeners": {"mqtt-sn": {"enabled": True, "allowAnonymous": True}}}


def example(containing):
    """The values of an example in the README."""
    blocks = re.findall(r"```yaml\n(.*?)```", (CHART / "README.md").read_text(encoding="utf-8"), re.S)
    (block,) = [block for block in blocks if containing in block]
    return yaml.safe_load(block)


VARIANTS = {
    "default": {},
    "everything": EVERYTHING,
    "alone": {"replicas": 1, "bindAddress": "[::]", "antiAffinity": "none", "auth": {"allowAnonymous": True}},
    "secrets": {
        "listeners": {"mqtt": {"enabled": False}, "mqtts": {"enabled": True}},
        "loadBalancer": {"enabled": True},
        **{value: {"existingSecret": value.lower()} for value in ("tls", "auth", "acl", "nodeTls")},
    },
    "jwt": JWT_ONLY,
    "http": HTTP_ONLY,
    "gateway": example("snService"),
    "bridge": example("[[bridge]]"),
    "fleet": example("device_topics"),
    "sinks": example("existingSecret: sinks"),
    "autoscaled": example("autoscaling:"),
}
RENDERED = {name: render(values) for name, values in VARIANTS.items()}


def pods(objects):
    """Every pod template, also those of hooks and tests."""
    owners = of_kind(objects, "StatefulSet") + of_kind(objects, "Job")
    return [owner["spec"]["template"] for owner in owners] + of_kind(objects, "Pod")


def workload(objects):
    (one,) = of_kind(objects, "StatefulSet")
    return one["spec"]


def kustomize(*components):
    with tempfile.TemporaryDirectory() as workdir:
        base = pathlib.Path(os.path.relpath(ROOT / "deploy/kubernetes", workdir))
        overlay = {"resources": [str(base)], "components": [str(base / "components" / name) for name in components]}
        pathlib.Path(workdir, "kustomization.yaml").write_text(json.dumps(overlay), encoding="utf-8")
        return parse(run("kubectl", "kustomize", workdir))


def flotte_config(objects, *words):
    """Runs `flotte config` with the file and the variables of a node."""
    (container,) = workload(objects)["template"]["spec"]["containers"]
    variables = {one["name"]: one.get("value", "node-0").replace("$(POD_NAME)", "node-0") for one in container["env"]}
    with tempfile.NamedTemporaryFile("w") as file:
        print(config_text(objects), file=file, flush=True)
        return run(FLOTTE, "config", *words, file.name, env=variables)


def notes(values):
    """Helm prints NOTES.txt only with a cluster, so a copy of the chart renders it as an object."""
    with tempfile.TemporaryDirectory() as workdir:
        templates = shutil.copytree(CHART, pathlib.Path(workdir, "flotte")) / "templates"
        text = (templates / "NOTES.txt").read_text(encoding="utf-8")
        wrapped = '{{ define "notes" }}' + text + '{{ end }}text: {{ include "notes" . | toJson }}'
        (templates / "notes.yaml").write_text(wrapped, encoding="utf-8")
        return yaml.safe_load(template(values, "--show-only=templates/notes.yaml", chart=templates.parent))["text"]


class Chart(unittest.TestCase):
    maxDiff = None

    def test_all_helm_versions_lint_and_render_the_same_for_install_upgrade_and_package(self):
        for helm in HELMS:
            with self.subTest(helm), tempfile.TemporaryDirectory() as workdir:
                run(helm, "lint", "--strict", CHART, "--values", ROOT / "tests/deploy/kubernetes/everything.yaml")
                run(helm, "package", CHART, "--destination", workdir)
                (package,) = pathlib.Path(workdir).iterdir()
                self.assertEqual(render(EVERYTHING, helm=helm, chart=package), RENDERED["everything"])
                self.assertEqual(parse(template({}, "--is-upgrade", helm=helm)), RENDERED["default"])

    def test_the_chart_has_the_version_of_the_binary(self):
        self.assertEqual(read_values("deploy/helm/Chart.yaml")["appVersion"], run(FLOTTE, "--version").split()[1])

    def test_objects_fit_the_schemas_of_kubernetes(self):
        objects = [one for each in [*RENDERED.values(), kustomize("node-tls")] for one in each.values()]
        own = {json.dumps(one) for one in objects if not re.search("cert-manager|coreos", one["apiVersion"])}
        # The library would read its large files again for each object.
        for name in ("schema_contents", "all_versions"):
            setattr(kubernetes_validate.utils, name, functools.cache(getattr(kubernetes_validate.utils, name)))
        for version in KUBERNETES:
            for text in own:
                kubernetes_validate.validate(json.loads(text), version, strict=True)

    def test_every_pod_is_restricted_and_has_a_read_only_root(self):
        self.assertEqual(len(pods(RENDERED["default"])), 5)
        for pod in (pod["spec"] for objects in RENDERED.values() for pod in pods(objects)):
            self.assertFalse({"hostNetwork", "hostPID", "hostIPC"} & set(pod))
            context = pod["securityContext"]
            self.assertTrue(context["runAsNonRoot"] and context["runAsUser"] and "sysctls" not in context)
            self.assertEqual(context["seccompProfile"], {"type": "RuntimeDefault"})
            for volume in pod.get("volumes", []):
                self.assertLess(set(volume), {"name", "configMap", "secret", "emptyDir", "projected"})
            for container in pod["containers"] + pod.get("initContainers", []):
                wanted = {"allowPrivilegeEscalation": False, "privileged": False, "readOnlyRootFilesystem": True}
                self.assertEqual(container["securityContext"], {**wanted, "capabilities": {"drop": ["ALL"]}})
                self.assertNotRegex(json.dumps(container), "hostPort|subPath")

    def test_the_node_accepts_each_configuration_and_its_files_are_mounted(self):
        for name, objects in RENDERED.items():
            with self.subTest(name):
                flotte_config(objects, "check", "--no-files")
                (container,) = workload(objects)["template"]["spec"]["containers"]
                named = set(re.findall(r'"(/etc/flotte/[^"]*)/[^"/]*"', config_text(objects)))
                self.assertLessEqual(named, {mount["mountPath"] for mount in container["volumeMounts"]})

    def test_another_login_method_needs_no_password_file(self):
        for name in ("jwt", "http", "alone"):
            self.assertNotIn("password-file", config(RENDERED[name])["auth"])
            self.assertNotIn("passwords", json.dumps(list(RENDERED[name].values())))
            self.assertNotIn(("Job", "flotte-first-user"), RENDERED[name])

    def test_selectors_match_the_nodes_of_this_release_and_no_other_pod(self):
        objects = RENDERED["everything"]
        nodes, *others = pods(objects) + pods(render({}, release="other"))
        selectors = [one["spec"]["selector"] for one in of_kind(objects, "Service")]
        selectors.append(objects["PodDisruptionBudget", "flotte"]["spec"]["selector"]["matchLabels"])
        selectors.append(objects["NetworkPolicy", "flotte"]["spec"]["podSelector"]["matchLabels"])
        for selector in selectors:
            self.assertEqual([pod for pod in [nodes, *others] if selector.items() <= pod["metadata"]["labels"].items()], [nodes])

    def test_only_the_load_balancer_reaches_listeners_with_the_proxy_protocol(self):
        objects = RENDERED["everything"]
        (container,) = workload(objects)["template"]["spec"]["containers"]
        numbers = {port["name"]: port["containerPort"] for port in container["ports"]}
        listeners = {int(one["bind"].split(":")[1]): one for one in config(objects)["listener"]}
        for service, ports, is_proxied in (("flotte", [8884, 1883, 8883, 8083, 443], False), ("flotte-lb", [8883, 443], True)):
            given = objects["Service", service]["spec"]["ports"]
            self.assertEqual([port["port"] for port in given], ports)
            for port in given:
                listener = listeners[numbers[port["targetPort"]]]
                self.assertEqual(listener.get("proxy_protocol", False), is_proxied)
                host = "mqtt.example" if is_proxied else "flotte.fleet.svc"
                self.assertEqual(listener.get("server_reference"), f"{host}:{port['port']}")
        rules = objects["NetworkPolicy", "flotte"]["spec"]["ingress"]
        self.assertLessEqual(set(numbers), {port["port"] for rule in rules for port in rule["ports"]})

    def test_mqtt_sn_has_a_udp_service_that_keeps_the_address_and_the_node_of_a_client(self):
        objects = RENDERED["everything"]
        service = objects["Service", "flotte-sn"]["spec"]
        self.assertEqual((service["externalTrafficPolicy"], service["sessionAffinity"]), ("Local", "ClientIP"))
        self.assertEqual(service["sessionAffinityConfig"], {"clientIP": {"timeoutSeconds": 86400}})
        self.assertEqual((service["loadBalancerClass"], service["loadBalancerSourceRanges"]), ("example.com/udp", ["10.1.0.0/16"]))
        ports = [(port["port"], port["targetPort"], port["protocol"]) for port in service["ports"]]
        self.assertEqual(ports, [(1884, "mqtt-sn", "UDP"), (1883, "open", "UDP")])
        (container,) = workload(objects)["template"]["spec"]["containers"]
        udp = {port["name"]: port["containerPort"] for port in container["ports"] if port["protocol"] == "UDP"}
        self.assertEqual(udp, {"mqtt-sn": 1884, "open": 1885})
        rule = {"ports": [{"port": name, "protocol": "UDP"} for name in udp], "from": EVERYTHING["networkPolicy"]["snFrom"]}
        self.assertIn(rule, objects["NetworkPolicy", "flotte"]["spec"]["ingress"])
        users = [{"client": "*"} | one for one in EVERYTHING["listeners"]["mqtt-sn"]["users"]]
        sn = {"users": users, "topics": [{"id": 1, "topic": "site/time"}]}
        self.assertEqual(config(objects)["listener"][-2:], [
            {"name": "mqtt-sn", "protocol": "mqtt-sn", "bind": "0.0.0.0:1884", "sn": sn},
            {"name": "open", "protocol": "mqtt-sn", "bind": "0.0.0.0:1885", "allow_anonymous": True},
        ])  # fmt: skip
        self.assertNotIn(("Service", "flotte-sn"), RENDERED["default"])

    def test_mqtt_sn_stays_out_of_what_is_for_tcp_and_needs_no_values_that_older_releases_lack(self):
        clients = [{"ipBlock": {"cidr": "10.0.0.0/8"}}]
        objects = render(GATEWAY | {
            "loadBalancer": {"enabled": True, "proxyProtocol": {"enabled": True, "proxies": ["10.0.0.0/8"]}},
            "networkPolicy": {"clientsFrom": clients, "snFrom": None},
            "snService": None,
        })  # fmt: skip
        self.assertEqual([one["name"] for one in config(objects)["listener"]], ["mqtt", "lb-mqtt", "mqtt-sn"])
        self.assertEqual([pod["metadata"]["name"] for pod in of_kind(objects, "Pod")], ["flotte-test-mqtt"])
        for service in ("flotte", "flotte-lb"):
            self.assertEqual([port["name"] for port in objects["Service", service]["spec"]["ports"]], ["mqtt"])
        rule = {"ports": [{"port": "mqtt-sn", "protocol": "UDP"}], "from": clients}
        self.assertIn(rule, objects["NetworkPolicy", "flotte"]["spec"]["ingress"])
        self.assertEqual(objects["Service", "flotte-sn"], render(GATEWAY)["Service", "flotte-sn"])
        # Kubernetes refuses this field for a ClusterIP.
        self.assertNotIn("externalTrafficPolicy", objects["Service", "flotte-sn"]["spec"])

    def test_mqtt_sn_takes_its_clients_from_extra_config_or_auth_and_works_without_affinity(self):
        def gateway(port, extra):
            return {"enabled": True, "protocol": "mqtt-sn", "port": port, "extraConfig": extra}

        users = gateway(1884, "sn.users = [ # all\n  { network = '10.0.0.0/8', user = 'a' },\n]")
        flotte_config(render({"listeners": {"a": users, "b": gateway(1885, "allow_anonymous = true")}}), "check", "--no-files")
        values = {"listeners": {"a": gateway(1884, "")}, "auth": {"allowAnonymous": True}}
        objects = render(values | {"snService": {"affinitySeconds": 0}})
        flotte_config(objects, "check", "--no-files")
        self.assertEqual(objects["Service", "flotte-sn"]["spec"]["sessionAffinity"], "None")

    def test_the_node_accepts_dtls_with_the_keys_in_a_mounted_secret(self):
        values = example("psk:")
        psk = {"existingSecret": "b", "key": "k"}
        values["listeners"]["more"] = {"enabled": True, "protocol": "mqtt-sn", "port": 1885, "psk": psk}
        objects = render(values)
        files = [one["sn"]["psk_file"] for one in config(objects)["listener"][1:]]
        self.assertEqual(files, ["/etc/flotte/psk-more/k", "/etc/flotte/psk-mqtt-sn/keys"])
        pod = workload(objects)["template"]["spec"]
        for volume, secret in (("psk-more", "b"), ("psk-mqtt-sn", "sensors")):
            self.assertIn({"name": volume, "secret": {"secretName": secret, "defaultMode": 0o440}}, pod["volumes"])
            mount = {"name": volume, "mountPath": f"/etc/flotte/{volume}", "readOnly": True}
            self.assertIn(mount, pod["containers"][0]["volumeMounts"])
        flotte_config(objects, "check", "--no-files")

    def test_the_notes_name_the_gateway_and_warn_of_what_is_open_or_blocked(self):
        text = notes(VARIANTS["gateway"] | {"extraConfig": VARIANTS["bridge"]["extraConfig"], "antiAffinity": "required"})
        self.assertRegex(text, r"(?s)flotte-sn.fleet.svc:1884 \(MQTT-SN over UDP\).*get service flotte-sn")
        self.assertNotIn("Warning", text)
        risky = {"snService": {"type": "NodePort", "externalTrafficPolicy": "Cluster"}}
        risky["networkPolicy"] = {"egress": {"enabled": True}}
        text = notes(VARIANTS["bridge"] | GATEWAY | risky)
        for warning in ("externalTrafficPolicy Cluster", "listeners.mqtt-sn has no encryption", "egress.rules is empty"):
            self.assertIn(warning, text)

    def test_the_hook_for_sinks_cannot_read_former_settings_and_a_change_restarts_no_pod(self) -> None:
        def file_name(objects: dict) -> str:
            (container,) = objects["Job", "flotte-sinks"]["spec"]["template"]["spec"]["containers"]
            return container["args"][-1].removeprefix("--apply=/etc/flotte/config/")

        before, sinks = RENDERED["everything"], EVERYTHING["sinks"]
        files, settings = before["ConfigMap", "flotte-config"]["data"], sinks["declared"]["hook"]
        self.assertEqual(json.loads(files[file_name(before)], parse_float=str), {"sinks": {"hook": settings}})
        after = render(EVERYTHING | {"sinks": sinks | {"declared": {"hook": settings | {"qos0": True}}}})
        self.assertNotIn(file_name(after), files)
        self.assertEqual(workload(after), workload(before))
        self.assertIn(("NetworkPolicy", "flotte-sinks"), before)
        self.assertNotIn("--apply", template({"sinks": sinks, "image": {"tag": "0.5.0"}}))
        self.assertIn("no sink reach", notes({"sinks": sinks, "networkPolicy": {"egress": {"enabled": True}}}))

    def test_a_release_without_sinks_has_nothing_of_them(self) -> None:
        for values in ({}, {"sinks": None}):
            self.assertNotIn("sink", template(values))

    def test_clients_are_referred_to_the_service_unless_the_user_names_another_place(self):
        proxied = {"enabled": True, "proxyProtocol": {"enabled": True, "proxies": ["10.0.0.0/8"]}}
        for values, references in (
            ({"loadBalancer": proxied}, ["flotte.fleet.svc:1883", None]),
            ({"loadBalancer": {"enabled": True, "host": "mqtt.example"}}, ["mqtt.example:1883"]),
            ({"listeners": {"mqtt": {"extraConfig": "server_reference = 'mine'"}}}, ["mine"]),
            ({"extraConfig": "mqtt.server_reference = 'mine'"}, [None]),
            ({"extraEnv": [{"name": "FLOTTE_MQTT__SERVER_REFERENCE", "value": "mine"}]}, [None]),
        ):
            self.assertEqual([one.get("server_reference") for one in config(render(values))["listener"]], references, values)
        objects = render({"listeners": {"mqtts": {"enabled": True}}, "tls": {"certManager": {"enabled": True}}})
        host, _ = config(objects)["listener"][-1]["server_reference"].split(":")
        self.assertIn(host, objects["Certificate", "flotte-tls"]["spec"]["dnsNames"])

    def test_two_nodes_may_be_evicted_if_every_group_has_five(self):
        extra = "[cluster]\nvoters = 5\nreplication_factor = 5 # not 3"
        objects = render({"replicas": 5, "podDisruptionBudget": {"maxUnavailable": 2}, "extraConfig": extra})
        self.assertEqual(objects["PodDisruptionBudget", "flotte"]["spec"]["maxUnavailable"], 2)

    def test_the_zone_comes_from_the_pod_or_the_endpoints_unless_the_user_or_the_image_forbids_it(self):
        def source(values, kubernetes):
            objects = render(values, kubernetes=kubernetes)
            pod = workload(objects)["template"]["spec"]
            searches = "initContainers" in pod
            self.assertEqual([("Role", "flotte-zone") in objects, "serviceAccountName" in pod], [searches] * 2)
            self.assertNotIn("zone-token", json.dumps(pod["containers"]))
            self.assertNotIn("emptyDir", json.dumps(pod), "it would stop `kubectl drain`")
            has_label = "metadata.labels['topology.kubernetes.io/zone']" in json.dumps(pod["containers"])
            return "endpoints" * searches + "podLabel" * has_label

        for values, kubernetes, expected in (
            ({"zones": None}, "1.36.0", "podLabel"),
            ({"zones": {"source": "none"}}, "1.36.0", ""),
            ({}, "v1.34.9-eks-1", "endpoints"),
            ({}, "v1.35.0-gke.1", "podLabel"),
            ({"zones": {"source": "endpoints"}}, "1.36.0", "endpoints"),
            ({"image": {"tag": "0.3.0"}}, "1.36.0", ""),
            ({"extraConfig": "node.zone = 'mine'"}, "1.34.0", ""),
            ({"extraEnv": [{"name": "FLOTTE_NODE__ZONE", "value": "mine"}]}, "1.36.0", ""),
        ):
            self.assertEqual(source(values, kubernetes), expected, values)
        objects = render({"serviceAccountName": "mine"})
        self.assertEqual([one["name"] for one in objects["RoleBinding", "flotte-zone"]["subjects"]], ["mine"])
        self.assertNotIn(("ServiceAccount", "flotte-zone"), objects)

    def test_an_upgrade_switches_zones_on_only_on_request(self):
        without = {"zones": {"source": "none"}}
        for helm in HELMS:
            for before, has_set, values, has_zones in (
                ({}, True, {}, True),
                (without, True, {}, False),
                (without, False, {}, False),
                (without, True, {"zones": {"source": "auto"}}, True),
            ):
                with running(render(before), has_set=has_set) as flags:
                    objects = parse(template(values, "--is-upgrade", *flags, helm=helm))
                self.assertEqual(("Role", "flotte-zone") in objects, has_zones, (helm, before, has_set, values))
        warns = ["know no zones" in notes({"replicas": 4} | values) for values in ({}, without, {"extraConfig": "node.zone = 'a'"})]
        self.assertEqual(warns, [False, True, False])

    def test_a_new_release_fits_on_one_machine_and_an_upgrade_keeps_the_nodes_apart(self):
        def apart(objects):
            pod = workload(objects)["template"]["spec"]
            strict = [one["topologyKey"] for one in pod["topologySpreadConstraints"] if one["whenUnsatisfiable"] == "DoNotSchedule"]
            return list(pod.get("affinity", {})), strict

        spread, required = ([], ["kubernetes.io/hostname"]), (["podAntiAffinity"], [])
        self.assertEqual(apart(RENDERED["default"]), spread)
        for before, values, expected in (
            ({}, {}, spread),
            ({"antiAffinity": "required"}, {}, required),
            ({"antiAffinity": "required"}, {"antiAffinity": "spread"}, spread),
        ):
            with running(render(before), has_set=True) as flags:
                self.assertEqual(apart(parse(template(values, "--is-upgrade", *flags))), expected, (before, values))

    def test_the_spread_counts_only_machines_that_admit_the_pods(self) -> None:
        own = {"topologyKey": "rack", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"a": "b"}}}
        for version in (KUBERNETES[0], KUBERNETES[-1]):
            pod = workload(render({"topologySpreadConstraints": [own]}, kubernetes=f"{version}.0"))["template"]["spec"]
            racks, machines = pod["topologySpreadConstraints"]
            self.assertEqual(racks, own)
            self.assertEqual((machines.get("nodeTaintsPolicy"), machines.get("nodeAffinityPolicy", "Honor")), ("Honor", "Honor"))

    def test_notes_and_manifest_warn_if_nodes_may_share_a_machine_and_nobody_chose_that(self) -> None:
        def warns(objects: dict) -> bool:
            return "flotte/warning" in objects["StatefulSet", "flotte"]["metadata"].get("annotations", {})

        own = {"topologyKey": "kubernetes.io/hostname", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
        for values, expected in (
            ({}, True),
            ({"topologySpreadConstraints": [own]}, True),
            ({"replicas": 1}, True),
            ({"antiAffinity": "spread"}, False),
            ({"antiAffinity": "required"}, False),
            ({"affinity": {"podAntiAffinity": {}}}, False),
        ):
            self.assertEqual((warns(render(values)), "may share a machine" in notes(values)), (expected, expected), values)
        with running(render({"antiAffinity": "required"}), has_set=True) as flags:
            self.assertFalse(warns(parse(template({}, "--is-upgrade", *flags))))
        # The choice restarts no pod.
        self.assertEqual(workload(render({"antiAffinity": "spread"})), workload(RENDERED["default"]))

    def test_an_upgrade_that_forgets_the_image_is_refused(self):
        own = {"image": {"repository": "registry.example/flotte"}}
        with running(render(own), has_set=True) as flags:
            template(own, "--is-upgrade", *flags)
            with self.assertRaisesRegex(Failed, "image.repository is not set, but the pods run registry.example/flotte:"):
                template({}, "--is-upgrade", *flags)

    def test_the_chart_has_copies_and_no_links_because_flux_drops_those(self):
        self.assertEqual([path for path in CHART.rglob("*") if path.is_symlink()], [])
        for source in ("deploy/grafana/flotte.json", "deploy/prometheus/flotte.rules.yaml"):
            copy = CHART / "files" / (ROOT / source).name
            self.assertTrue(copy.read_bytes() == (ROOT / source).read_bytes(), f"run: cp {source} deploy/helm/files")

    def test_a_new_cluster_gets_a_group_for_each_node_that_it_may_have(self):
        for values, groups in (
            ({"growsTo": None}, 12),
            ({"growsTo": 3}, None),
            ({"replicas": 15}, 15),
            ({"growsTo": 48, "extraConfig": "cluster.session_groups = 4"}, 4),
        ):
            self.assertEqual(config(render(values))["cluster"].get("session_groups"), groups, values)

    def test_the_autoscaler_only_adds_pods_and_these_never_found_a_cluster(self) -> None:
        self.assertEqual(of_kind(RENDERED["default"], "HorizontalPodAutoscaler"), [])
        self.assertNotIn("rebalance_after_join", config(RENDERED["default"])["cluster"])
        # As `--reuse-values` gives them for a release of an older chart.
        objects = render({"autoscaling": {"enabled": True, "maxReplicas": None, "cpuPercent": None}})
        scaler, cluster = objects["HorizontalPodAutoscaler", "flotte"]["spec"], config(objects)["cluster"]
        self.assertEqual((scaler["minReplicas"], workload(objects)["replicas"], scaler["maxReplicas"]), (3, 3, 12))
        self.assertEqual(scaler["behavior"]["scaleDown"], {"selectPolicy": "Disabled"})
        self.assertEqual(scaler["behavior"]["scaleUp"]["policies"], [{"type": "Pods", "value": 1, "periodSeconds": 600}])
        self.assertEqual((cluster["founders"], cluster["rebalance_after_join"]), (["flotte-0", "flotte-1", "flotte-2"], True))

    def test_an_upgrade_keeps_the_size_that_the_autoscaler_has_set_and_restarts_no_pod(self) -> None:
        values = {"autoscaling": {"enabled": True, "maxReplicas": 4}}
        grown = render(values)
        workload(grown)["replicas"] = 5
        for helm in HELMS:
            for has_set in (True, False):
                with running(grown, has_set=has_set) as flags:
                    objects = parse(template(values, "--is-upgrade", *flags, helm=helm))
                self.assertEqual(workload(objects), workload(grown), (helm, has_set))
                self.assertEqual(objects["HorizontalPodAutoscaler", "flotte"]["spec"]["maxReplicas"], 5)
                (hook,) = objects["Job", "flotte-scale"]["spec"]["template"]["spec"]["containers"]
                self.assertRegex(" ".join(hook["args"]), "--replicas 5 .*--autoscaled")
        self.assertEqual(workload(render(values | {"replicas": 4}))["template"], workload(grown)["template"])

    def test_scaling_never_deletes_a_volume(self):
        policy = workload(RENDERED["everything"])["persistentVolumeClaimRetentionPolicy"]
        self.assertEqual(policy, {"whenDeleted": "Delete", "whenScaled": "Retain"})

    def test_the_takeover_in_the_readme_keeps_the_size_and_the_hook_for_scaling(self):
        (command,) = re.findall(r"helm install .*--take-ownership(?:.*\\\n)*.*", (CHART / "README.md").read_text(encoding="utf-8"))
        flags = [f"--set={one}" for one in re.findall(r"--set (\S+)", command.replace("CURRENT", "5"))]
        values = read_values(re.search(r"--values (\S+)", command)[1])
        objects = parse(template(values, *flags, "--set=image.repository=mine"))
        self.assertEqual(workload(objects)["replicas"], 5)
        self.assertIn(("Job", "flotte-scale"), objects)
        with self.assertRaisesRegex(Failed, "replicas"):
            template(values)

    def test_the_ca_of_the_chart_can_exist_before_the_nodes_use_it(self):
        objects = render({"admin": {"tls": {"certManager": {"enabled": True}}}})
        self.assertIn(("Job", "flotte-node-certs"), objects)
        self.assertEqual(objects["Certificate", "flotte-ca"], RENDERED["everything"]["Certificate", "flotte-ca"])

    def test_cert_manager_fills_the_secrets_that_the_nodes_mount(self):
        objects = RENDERED["everything"]
        volumes = {one["name"]: one.get("secret") for one in workload(objects)["template"]["spec"]["volumes"]}
        issuers = {}
        for volume in ("node-tls", "tls", "admin-tls"):
            certificate = objects["Certificate", f"flotte-{volume}"]["spec"]
            self.assertEqual(certificate["secretName"], volumes[volume]["secretName"])
            issuers[volume] = certificate["issuerRef"]["name"]
        self.assertEqual(issuers, {"node-tls": "flotte-ca", "tls": "public", "admin-tls": "flotte-ca"})
        ca = objects["Certificate", "flotte-ca"]["spec"]
        self.assertEqual(objects["Issuer", "flotte-ca"]["spec"]["ca"]["secretName"], ca["secretName"])
        self.assertIn(("Issuer", ca["issuerRef"]["name"]), objects)
        node = objects["Certificate", "flotte-node-tls"]["spec"]
        self.assertEqual(node["dnsNames"], config(objects)["cluster"]["tls"]["names"])
        self.assertLess({"server auth", "client auth"}, set(node["usages"]))
        self.assertNotIn(("Job", "flotte-node-certs"), objects)

    def test_monitoring_has_the_files_of_the_repository_and_follows_admin_tls(self):
        objects = RENDERED["everything"]
        self.assertEqual(objects["PrometheusRule", "flotte"]["spec"], read_values("deploy/prometheus/flotte.rules.yaml"))
        dashboard = json.loads((ROOT / "deploy/grafana/flotte.json").read_text(encoding="utf-8"))
        self.assertEqual(json.loads(objects["ConfigMap", "flotte-dashboard"]["data"]["flotte.json"]), dashboard)
        (endpoint,) = objects["ServiceMonitor", "flotte"]["spec"]["endpoints"]
        scraped = [one for one in of_kind(objects, "Service") if endpoint["port"] in [p["name"] for p in one["spec"]["ports"]]]
        self.assertEqual(scraped, [objects["Service", "flotte-headless"]])
        self.assertEqual(endpoint["scheme"], "https")
        self.assertIn(endpoint["tlsConfig"]["serverName"], objects["Certificate", "flotte-admin-tls"]["spec"]["dnsNames"])

    def test_users_in_the_cluster_replace_the_first_user(self):
        plain, stored = (str(render({"auth": {"cluster": is_on}})) for is_on in (False, True))
        self.assertTrue("first-user" in plain and "[auth.cluster]" not in plain)
        self.assertTrue("first-user" not in stored and "[auth.cluster]" in stored)

    def test_only_changes_that_need_a_restart_change_the_pods(self):
        before = workload(RENDERED["everything"])["template"]
        for change, restarts in (
            ({"replicas": 1, "growsTo": 48}, False),
            ({"auth": {"certificate": True, "users": {"bob": "$7$1$a$b"}}, "acl": {"rules": "# none"}}, False),
            ({"extraConfig": "[log]\nlevel = 'debug'"}, True),
        ):
            self.assertEqual(workload(render(EVERYTHING | change))["template"] != before, restarts, change)

    def test_extra_toml_is_merged_with_the_tables_of_the_chart(self):
        extra = "\n".join([
            "\ufeff# a comment [ with a bracket",
            "mqtt.max_qos = 1",
            "[[durability.topic]]", 'filter = "a/#"', 'ack = "local"',
            "[ cluster ] # merged", "voters=5", "drain_timeout_s = 20",
            "[admin]", "hosts = [ # ]", '  "a=]",', "", "  'b', \"\", \"\\\"[\",", "]",
            "[log]", '"format" = "text"',
            "[auth.certificate]",
            "[auth . http.headers]", '"x.y" = """', "[no.table]", "# no comment", 'a = "b"', '"""',
            "[limits]", "flapping = { max_connects = 1_000_000 }",
            "[[listener]]", 'name = "more"', "[listener.tls]", 'cert = "c"',
            "[[bridge]]", 'topics = [{ local_prefix = "", filter = "a/#" }]',
            "[[bridge]]", "topics = [{ local_prefix = '', filter = 'a/#' }]",
            "[sparkplug]", "aware = true", "[bridge.tls]", 'ca = "a"',
            "[[bridge]]", "[[bridge.topics]]", 'filter = "b/#"', "[bridge.tls]", 'ca = "b"',
        ])  # fmt: skip
        wanted = tomli.loads(extra[1:])
        for table, keys in config(RENDERED["alone"]).items():
            wanted[table] = keys + wanted[table] if table == "listener" else keys | wanted.get(table, {})
        for helm in HELMS:
            self.assertEqual(config(render(VARIANTS["alone"] | {"extraConfig": extra.replace("\n", "\r\n")}, helm=helm)), wanted)

    def test_each_refusal_names_the_value(self):
        def refusal(helm, values, release="flotte"):
            try:
                return f"accepted {len(template(values, helm=helm, release=release))} bytes"
            except Failed as error:
                return str(error)

        cases = read_values("tests/deploy/kubernetes/refusals.yaml")
        # In a short run the versions of Helm take turns.
        turns = len(HELMS) if os.environ.get("FLOTTE_LONG") != "1" else 1
        cases = [(helm, *case) for at, helm in enumerate(HELMS) for case in cases[at % turns :: turns]]
        with concurrent.futures.ThreadPoolExecutor(2) as pool:
            for (helm, name, values), error in zip(cases, pool.map(lambda case: refusal(case[0], case[2]), cases)):
                with self.subTest(helm=helm, values=values):
                    # Newer versions of Helm separate the parts of a name with slashes.
                    self.assertIn(name, error.partition("Error:")[2].replace("/", "."))
                    self.assertNotIn("never-shown", error)
        self.assertIn("fullnameOverride", refusal(HELMS[-1], {}, release="1.st"))

    def test_the_longest_release_name_gives_valid_names(self):
        for kind, name in render({"loadBalancer": {"enabled": True}}, release="a" * 53):
            self.assertLessEqual(len(name), 52 if kind == "StatefulSet" else 63, name)


def essence(objects):
    """Removes what only Helm or kustomize adds, and values that are defaults. The effective configuration replaces its sources."""
    effective = re.sub(r"\s+#.*", "", flotte_config(objects, "show"))
    text = yaml.safe_dump({kind + name: one for (kind, name), one in objects.items() if kind != "ConfigMap" and not events(one)})
    text = re.sub(r"flotte-config-\w+", "flotte-config", text)
    noise = r"namespace|helm.sh/chart|app.kubernetes.io/managed-by|checksum/config|scheme(?=: HTTP\n)|type(?=: ClusterIP)"
    plain = yaml.safe_load(re.sub(rf"(?m)^ *({noise}):.*\n", "", text))
    pod = plain["StatefulSetflotte"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    container["env"] = [one for one in container["env"] if not re.search("__(TLS__|INSECURE)", one["name"])]
    for unordered in (pod["volumes"], container["volumeMounts"]):
        unordered.sort(key=lambda one: one["name"])
    return plain, effective


class Kustomize(unittest.TestCase):
    maxDiff = None

    def test_the_base_and_its_components_are_what_the_chart_renders(self):
        values = read_values("deploy/kubernetes/chart-values.yaml") | {"replicas": 3}
        tls = {"existingSecret": "flotte-node-tls"}
        for components, node_tls in (
            ([], values["nodeTls"]),
            (["node-tls", "allow-plain"], tls | {"allowPlain": True}),
            (["node-tls"], tls),
        ):
            with self.subTest(components):
                for ours, charts in zip(essence(kustomize(*components)), essence(render(values | {"nodeTls": node_tls}))):
                    self.assertEqual(ours, charts)

    def test_it_applies_over_a_set_of_0_1_0(self):
        def of_0_1_0(name):
            return run("git", "-C", ROOT, "show", f"{RELEASES['0.1.0']}:deploy/kubernetes/base/{name}")

        first = yaml.safe_load(of_0_1_0("statefulset.yaml"))
        base = kustomize()
        # The API server has added these to the stored set.
        (claim,) = first["spec"]["volumeClaimTemplates"]
        claim.update(apiVersion="v1", kind="PersistentVolumeClaim")
        claim["spec"]["volumeMode"] = "Filesystem"
        for objects in (base, kustomize("node-tls")):
            for immutable in ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates"):
                self.assertEqual(objects["StatefulSet", "flotte"]["spec"][immutable], first["spec"][immutable])
        # The base needs no new Secret, and a node of 0.1.0 can read its configuration.
        self.assertEqual([one["name"] for one in workload(base)["template"]["spec"]["volumes"]], ["config", "passwords"])
        for table, keys in config(base).items():
            known = tomli.loads(of_0_1_0("flotte.toml"))[table]
            self.assertEqual(keys, known if table == "listener" else {key: known[key] for key in keys})


if __name__ == "__main__":
    main()
