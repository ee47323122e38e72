"""Plays a kubelet: runs the container of a pod in a network namespace and a root directory of its own, as the pod's user.

It needs root, and must itself run in new mount, network and process namespaces. Everything is on a tmpfs and ends with them.
It enforces neither NetworkPolicy nor resource limits.
"""

import base64
import http.client
import itertools
import os
import pathlib
import re
import shutil
import signal
import ssl
import subprocess
import threading
import time

import node_logs
from helm import FLOTTE, NAMESPACE, run

WORKDIR = pathlib.Path("/run/kubelet")
HOST = "10.88.0.1"
ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
ZONE_LABEL = "metadata.labels['topology.kubernetes.io/zone']"
PATIENCE_S = int(os.environ.get("FLOTTE_TEST_PATIENCE_S", 90))
numbers = itertools.count(2)


def boot():
    """Sets up the network, and the image: the binary with the libraries of a debug build, and no shell."""
    assert os.getpid() == 1, "run it with unshare, as tests/deploy/check does"
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
    os.umask(0o022)
    ip("link set lo up", "link add pods type bridge", f"address add {HOST}/16 dev pods", "link set pods up")
    files = {"/flotte": FLOTTE} | {path: path for path in re.findall(r"/\S+", subprocess.getoutput(f"ldd '{FLOTTE}'"))}
    for inside, outside in files.items():
        (WORKDIR / f"image{inside}").parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(outside, WORKDIR / f"image{inside}")
    (WORKDIR / "image/etc").mkdir(exist_ok=True)
    (WORKDIR / "image/etc/hosts").write_text("127.0.0.1 localhost\n")


def ip(*commands, options=()):
    run("ip", *options, "-batch", "-", input="\n".join(commands) + "\n")


def until(what, condition):
    deadline = time.monotonic() + PATIENCE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.1)
    return result


def expanded(text, variables):
    return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)


def files_of(one):
    """The files of a Secret or a ConfigMap."""
    decode = base64.b64decode if one["kind"] == "Secret" else str.encode
    files = {name: decode(text) for name, text in one.get("data", {}).items()}
    return files | {name: text.encode() for name, text in one.get("stringData", {}).items()}


class Kubelet:
    """The pods of one namespace. `objects` has its Secrets and ConfigMaps, by kind and name."""

    def __init__(self, objects, account_files):
        self.objects, self.account_files = objects, account_files
        self.pods, self.all_pods = {}, []
        self.claims = WORKDIR / f"claims-{next(numbers)}"
        # The zone label of the machine of each pod, by the pod's name.
        self.zones = {}
        # The exit codes that a test expects of a node, by the pod's name.
        self.expected_exits = {}

    def machine_of(self, pod):
        """Each pod has a machine of its own. This is what an endpoint says about it."""
        return {"nodeName": f"machine-of-{pod}"} | ({"zone": self.zones[pod]} if pod in self.zones else {})

    def start(self, name, template, claim=None):
        pod = self.pods[name] = Pod(self, name, template, claim)
        self.all_pods.append(pod)
        self.publish_names()
        pod.supervisor.start()
        return pod

    def delete(self, name):
        self.pods[name].stop()
        del self.pods[name]
        self.publish_names()

    def sync_volumes(self):
        for pod in self.pods.values():
            pod.sync_volumes()

    def publish_names(self):
        """Stands in for the DNS of headless Services."""
        lines = [f"{pod.address} {name}.{pod.spec['subdomain']}\n" for name, pod in self.pods.items() if "subdomain" in pod.spec]
        for pod in self.pods.values():
            (pod.root / "etc/hosts.new").write_text("".join(["127.0.0.1 localhost\n", *lines]))
            (pod.root / "etc/hosts.new").rename(pod.root / "etc/hosts")


class Pod:
    def __init__(self, kubelet, name, template, claim):
        self.kubelet, self.name, self.template, self.spec = kubelet, name, template, template["spec"]
        (self.container,) = self.spec["containers"]
        assert not {"lifecycle", "command", "envFrom"} & set(self.container), "this kubelet does not know these fields"
        number = next(numbers)
        self.network, self.address = f"pod{number}", f"10.88.{number // 200}.{number % 200 + 2}"
        self.root, self.log = WORKDIR / self.network, WORKDIR / f"{self.network}.log"
        self.log.touch()
        self.context = self.spec["securityContext"]
        self.process, self.exits, self.projected = None, [], {}
        # How many exits were ordered from inside the container.
        self.ordered_exits = 0
        self.lock, self.stopping = threading.Lock(), threading.Event()
        self.supervisor = threading.Thread(target=self.supervise, daemon=True)
        link = self.network
        ip(f"netns add {link}", f"link add {link} type veth peer name eth0 netns {link}", f"link set {link} master pods up")
        ip("link set lo up", f"address add {self.address}/16 dev eth0", "link set eth0 up", options=("-netns", link))
        shutil.copytree(WORKDIR / "image", self.root, copy_function=os.link)
        self.bind("/proc", "/proc")
        self.bind("/dev", "/dev")
        if claim:
            volume = kubelet.claims / f"{claim}-{name}"
            volume.mkdir(parents=True, exist_ok=True)
            os.chown(volume, 0, self.context["fsGroup"])
            volume.chmod(0o2775)
            self.bind(volume, next(mount["mountPath"] for mount in self.container["volumeMounts"] if mount["name"] == claim))
        if self.spec.get("automountServiceAccountToken", True):
            self.project_account(ACCOUNT)
        self.sync_volumes()

    def project_account(self, path):
        files = self.kubelet.account_files(self.spec.get("serviceAccountName", "default"))
        self.project(path, files | {"namespace": NAMESPACE.encode()}, 0o644)

    def initialize(self, container):
        """Runs an init container. Its token is gone afterwards."""
        paths = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
        (token,) = [paths[volume["name"]] for volume in self.spec["volumes"] if "projected" in volume]
        self.project_account(token)
        variables = self.environment(container)
        with self.log.open("ab") as log:
            words = [expanded(word, variables) for word in container["args"]]
            code = self.spawn(["/flotte", *words], container, stdout=log, stderr=log).wait()
        assert code == 0, self.log.read_text()
        shutil.rmtree(self.root / token[1:])

    def bind(self, source, path):
        (self.root / path[1:]).mkdir()
        run("mount", "--bind", source, self.root / path[1:])

    def sync_volumes(self):
        paths = {mount["name"]: mount["mountPath"] for mount in self.container.get("volumeMounts", [])}
        for volume in self.spec.get("volumes", []):
            if "projected" in volume:
                continue
            kind, source = ("Secret", volume["secret"]) if "secret" in volume else ("ConfigMap", volume["configMap"])
            one = self.kubelet.objects[kind, source.get("secretName") or source["name"]]
            self.project(paths[volume["name"]], files_of(one), source.get("defaultMode", 0o644))

    def project(self, path, files, mode):
        """Each file is a link through `..data`, and that link is swapped."""
        if self.projected.get(path) == files:
            return
        self.projected[path] = files
        volume, version = self.root / path[1:], f"..{next(numbers)}"
        (volume / version).mkdir(parents=True)
        for name, content in files.items():
            (volume / version / name).write_bytes(content)
            (volume / version / name).chmod(mode)
            os.chown(volume / version / name, 0, self.context["fsGroup"])
            if not (volume / name).is_symlink():
                (volume / name).symlink_to(f"..data/{name}")
        (volume / "..next").symlink_to(version)
        (volume / "..next").rename(volume / "..data")

    def environment(self, container):
        variables = {"FLOTTE_NODE__DATA_DIR": "/data", "KUBERNETES_SERVICE_HOST": HOST, "KUBERNETES_SERVICE_PORT": "443"}
        for one in container.get("env", []):
            if "value" in one:
                variables[one["name"]] = expanded(one["value"], variables)
            elif secret := one["valueFrom"].get("secretKeyRef"):
                variables[one["name"]] = files_of(self.kubelet.objects["Secret", secret["name"]])[secret["key"]].decode()
            else:
                machine = self.kubelet.machine_of(self.name)
                fields = {"metadata.name": self.name, "spec.nodeName": machine["nodeName"], ZONE_LABEL: machine.get("zone", "")}
                variables[one["name"]] = fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
        return variables

    def spawn(self, command, container=None, **streams):
        user = f"--userspec={self.context['runAsUser']}:{self.context['runAsGroup']}"
        enter = [shutil.which("nsenter"), f"--net=/run/netns/{self.network}"]
        enter += [shutil.which("chroot"), user, f"--groups={self.context['fsGroup']}", self.root]
        variables = self.environment(container or self.container)
        return subprocess.Popen(enter + list(command), env=variables, stdin=subprocess.DEVNULL, **streams)

    def execute(self, *command):
        """Returns the exit code, stdout and stderr of a command in the container."""
        # The hook for scaling restarts a node that has left in this way.
        if {"drain", "--stop"} <= set(command):
            self.ordered_exits += 1
        process = self.spawn(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        output = process.communicate()
        return process.returncode, *output

    def supervise(self):
        for container in self.spec.get("initContainers", []):
            self.initialize(container)
        while True:
            with self.lock, self.log.open("ab") as log:
                if self.stopping.is_set():
                    return
                self.process = self.spawn(["/flotte", *self.container["args"]], stdout=log, stderr=log)
            self.exits.append(self.process.wait())
            self.check_exit(self.exits[-1])
            if self.spec.get("restartPolicy") == "Never" or self.stopping.wait(0.2):
                return

    def check_exit(self, code):
        """Hooks and clients end by themselves. A node does so only on an order, or if the test expects it."""
        if self.container["args"][0] != "serve" or self.stopping.is_set():
            return
        if code == 0 and self.ordered_exits:
            self.ordered_exits -= 1
        elif code not in self.kubelet.expected_exits.get(self.name, ()):
            node_logs.exited(self.name, code)

    def stop(self, how=signal.SIGTERM):
        with self.lock:
            self.stopping.set()
            if self.process:
                self.process.send_signal(how)
        self.supervisor.join(self.spec.get("terminationGracePeriodSeconds", 30))
        assert not self.supervisor.is_alive(), f"{self.name} has not ended within its grace period"

    def get(self, port, path, scheme="HTTP"):
        """The body of a successful answer, or None."""
        number = next(one["containerPort"] for one in self.container["ports"] if one["name"] == port)
        connection = http.client.HTTPConnection(self.address, number, timeout=2)
        if scheme == "HTTPS":
            connection = http.client.HTTPSConnection(self.address, number, timeout=2, context=ssl._create_unverified_context())
        try:
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.read().decode() if answer.status == 200 else None
        except (OSError, http.client.HTTPException):
            return None
        finally:
            connection.close()

    def passes(self, *probes):
        return all(self.get(**self.container[f"{probe}Probe"]["httpGet"]) is not None for probe in probes)

    def is_ready(self):
        return self.passes("startup", "liveness", "readiness")
