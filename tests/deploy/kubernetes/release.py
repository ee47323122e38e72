"""Plays Helm and the StatefulSet controller: runs the hooks of a rendered chart, applies its objects, and rolls its pods."""

import concurrent.futures
import copy
import json
import signal

from api_server import ApiServer
from helm import Failed, events, of_kind, render
from kubelet import Kubelet, until

SET = ("StatefulSet", "flotte")
# Helm's default timeout.
HOOK_SECONDS_MAX = 300


class Release:
    def __init__(self):
        self.objects, self.rendered = {}, {}
        self.kubelet = Kubelet(self.objects, ApiServer.account_files)
        self.pods = self.kubelet.pods
        self.api = ApiServer(self.kubelet)

    def upgrade(self, values):
        """`helm upgrade --install --wait`. Raises Failed if a hook fails."""
        rendered = render(values)
        action = "upgrade" if SET in self.objects else "install"
        self.run_hooks(rendered, f"pre-{action}")
        self.rendered = rendered
        self.objects.update({key: one for key, one in rendered.items() if not events(one)})
        self.kubelet.sync_volumes()
        self.reconcile()
        self.run_hooks(rendered, f"post-{action}")

    def uninstall(self):
        self.run_hooks(self.rendered, "pre-delete")
        for key, one in self.rendered.items():
            if not events(one):
                del self.objects[key]
        self.delete_at_once(pod.name for pod in self.nodes())

    def delete_at_once(self, names):
        names = list(names)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: self.pods[name].stop(), names))
        for name in names:
            self.kubelet.delete(name)

    def run_hooks(self, rendered, event):
        """Returns the logs of the pods."""
        hooks = {key: one for key, one in rendered.items() if event in events(one)}
        logs = []
        for key in sorted(hooks, key=lambda key: int(hooks[key]["metadata"]["annotations"].get("helm.sh/hook-weight", 0))):
            self.objects[key] = one = hooks[key]
            if key[0] in ("Job", "Pod"):
                logs.append(self.finish(self.kubelet.start(key[1], one["spec"].get("template", one))))
        for key in hooks:
            del self.objects[key]
        return logs

    def finish(self, pod):
        pod.supervisor.join(HOOK_SECONDS_MAX)
        self.kubelet.delete(pod.name)
        if pod.exits != [0]:
            raise Failed(f"{pod.name}: {pod.log.read_text()}")
        return pod.log.read_text()

    def reconcile(self):
        """Adds and removes pods all at once. Then replaces outdated pods from the last to the first, each when all are ready."""
        spec = self.objects[SET]["spec"]
        names = [f"flotte-{ordinal}" for ordinal in range(spec["replicas"])]
        self.delete_at_once(pod.name for pod in self.nodes() if pod.name not in names)
        for name in names:
            if name not in self.pods:
                self.start(name)
        for name in reversed(names):
            self.wait_until_ready()
            if self.pods[name].template != self.template():
                self.kubelet.delete(name)
                self.start(name)
        self.wait_until_ready()

    def template(self):
        spec = copy.deepcopy(self.objects[SET]["spec"])
        spec["template"]["spec"]["subdomain"] = spec["serviceName"]
        return spec["template"]

    def start(self, name):
        (claim,) = self.objects[SET]["spec"]["volumeClaimTemplates"]
        return self.kubelet.start(name, self.template(), claim["metadata"]["name"])

    def nodes(self):
        return [pod for _, pod in sorted(self.pods.items()) if "subdomain" in pod.spec]

    def wait_until_ready(self):
        until("all nodes are ready", lambda: all(pod.is_ready() for pod in self.nodes()))

    def ctl(self, *words, pod="flotte-0"):
        code, stdout, stderr = self.pods[pod].execute("/flotte", "ctl", "--json", *words)
        if code:
            raise Failed(stderr.decode())
        return json.loads(stdout)

    def members(self):
        """The id of each member, by its name."""
        return {node["name"]: node["id"] for node in self.ctl("status")["nodes"]}

    def start_load(self):
        """Starts the pod of `helm test` without its time limit."""
        template = copy.deepcopy(of_kind(self.rendered, "Pod")[0])
        (container,) = template["spec"]["containers"]
        container["args"] = [word for word in container["args"] if not word.startswith("--duration")] + ["--json"]
        pod = self.kubelet.start("load", template)
        until("the load runs", lambda: "kill any node now" in pod.log.read_text())
        return pod

    def close(self):
        for pod in self.pods.values():
            pod.stop(how=signal.SIGKILL)
        self.api.shutdown()
        self.api.server_close()
