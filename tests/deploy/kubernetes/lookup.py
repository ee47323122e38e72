"""Plays as much of the Kubernetes API as Helm needs to look up the nodes of a release."""

import contextlib
import http.server
import json
import os
import tempfile
import threading
import unittest.mock

from helm import NAMESPACE


def discovery(objects):
    """The answers that list the kinds of these objects, by path."""
    answers = {"/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"}, "/api": {"versions": ["v1"]}, "/apis": {"groups": []}}
    for version, kind in sorted({(one["apiVersion"], one["kind"]) for one in objects.values()}):
        group, _, number = version.rpartition("/")
        path = f"/apis/{version}" if group else "/api/v1"
        if group and path not in answers:
            answers["/apis"]["groups"].append({"name": group, "versions": [{"groupVersion": version, "version": number}]})
        resources = answers.setdefault(path, {"groupVersion": version, "resources": []})["resources"]
        resources.append({"name": f"{kind.lower()}s", "kind": kind, "namespaced": True})
    return answers


@contextlib.contextmanager
def running(objects, *, has_set):
    """Yields the flags with which `helm template` finds the pods of these objects in a cluster, and maybe their StatefulSet."""
    answers, stateful_set = discovery(objects), objects["StatefulSet", "flotte"]
    answers[f"/api/v1/namespaces/{NAMESPACE}/pods/flotte-0"] = {"apiVersion": "v1", "kind": "Pod"} | stateful_set["spec"]["template"]
    names = [f"flotte-{ordinal}" for ordinal in range(stateful_set["spec"]["replicas"])] + ["flotte-b-9", "other-flotte-9"]
    pods = [{"metadata": {"name": name}} for name in names]
    answers[f"/api/v1/namespaces/{NAMESPACE}/pods"] = {"apiVersion": "v1", "kind": "PodList", "items": pods}
    if has_set:
        answers[f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/flotte"] = stateful_set

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            answer = answers.get(self.path.partition("?")[0])
            self.send_response(200 if answer else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(answer or {}).encode())

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, tempfile.TemporaryDirectory() as cache:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            with unittest.mock.patch.dict(os.environ, KUBECONFIG=f"{cache}/none", KUBECACHEDIR=cache):
                yield ["--dry-run=server", "--disable-openapi-validation", f"--kube-apiserver=http://127.0.0.1:{server.server_port}"]
        finally:
            server.shutdown()
