"""Plays the Kubernetes API for the hooks: Secrets, the scale of a StatefulSet, endpoints and exec. It enforces the Roles."""

import base64
import hashlib
import http.server
import json
import re
import ssl
import struct
import threading
import urllib.parse

from helm import FLOTTE, NAMESPACE, of_kind, run
from kubelet import HOST, WORKDIR

PATH = re.compile(rf"/(?:api|apis/([\w.]+))/v1/namespaces/{NAMESPACE}/(\w+)(?:/([^/]+)(/\w+)?)?")
VERBS = {
    "secrets": ["create"],
    "statefulsets": ["get"],
    "statefulsets/scale": ["get"],
    "pods/exec": ["get", "create"],
    "endpointslices": ["list"],
}
WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"


class ApiServer(http.server.ThreadingHTTPServer):
    """Serves the objects and pods of `kubelet`. The token of a service account is its name."""

    def __init__(self, kubelet):
        super().__init__((HOST, 443), Handler)
        self.kubelet = kubelet
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(WORKDIR / "api/server.pem", WORKDIR / "api/server.key")
        self.socket = context.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    @staticmethod
    def create_certificates():
        run(FLOTTE, "config", "dev-certs", WORKDIR / "api", "--host", HOST)

    @staticmethod
    def account_files(account):
        return {"token": account.encode(), "ca.crt": (WORKDIR / "api/ca.pem").read_bytes()}

    def allows(self, account, verb, group, resource, name):
        objects = self.kubelet.objects
        subject = {"kind": "ServiceAccount", "name": account, "namespace": NAMESPACE}
        roles = [objects["Role", one["roleRef"]["name"]] for one in of_kind(objects, "RoleBinding") if subject in one["subjects"]]
        return ("ServiceAccount", account) in objects and any(
            verb in rule["verbs"]
            and group in rule["apiGroups"]
            and resource in rule["resources"]
            and name in rule.get("resourceNames", [name])
            for role in roles
            for rule in role["rules"]
        )


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        url = urllib.parse.urlsplit(self.path)
        group, resource, name, part = PATH.fullmatch(url.path).groups("")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        verbs = VERBS[resource + part]
        account = self.headers["Authorization"].removeprefix("Bearer ")
        objects, pods = self.server.kubelet.objects, self.server.kubelet.pods
        if not all(self.server.allows(account, verb, group, resource + part, name) for verb in verbs):
            self.answer(403, {"message": f"{account} cannot {verbs} {resource}{part} {name}"})
        elif resource == "secrets":
            secret = json.loads(body)
            is_new = objects.setdefault(("Secret", secret["metadata"]["name"]), secret) is secret
            self.answer(201 if is_new else 409, {})
        elif resource == "statefulsets" and ("StatefulSet", name) in objects:
            found = objects["StatefulSet", name]
            self.answer(200, {"spec": {"replicas": found["spec"]["replicas"]}} if part else found)
        elif resource == "endpointslices":
            service = urllib.parse.parse_qs(url.query)["labelSelector"][0].removeprefix("kubernetes.io/service-name=")
            listed = [pod for pod in list(pods.values()) if pod.spec.get("subdomain") == service]
            self.answer(200, {"items": [{"endpoints": [self.server.kubelet.machine_of(pod.name) for pod in listed]}]})
        elif resource == "pods" and name in pods:
            self.execute(pods[name], urllib.parse.parse_qs(url.query))
        else:
            self.answer(404, {"message": f'{resource} "{name}" not found'})

    do_POST = do_GET

    def answer(self, code, document):
        body = json.dumps(document).encode()
        self.wfile.write(b"HTTP/1.1 %d \r\nContent-Length: %d\r\nConnection: close\r\n\r\n%s" % (code, len(body), body))
        self.close_connection = True

    def execute(self, pod, query):
        assert query["container"] == [pod.container["name"]]
        accept = hashlib.sha1((self.headers["Sec-WebSocket-Key"] + WEBSOCKET_GUID).encode()).digest()
        self.wfile.write(
            b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            b"Sec-WebSocket-Protocol: v4.channel.k8s.io\r\nSec-WebSocket-Accept: %s\r\n\r\n" % base64.b64encode(accept)
        )
        code, stdout, stderr = pod.execute(*query["command"])
        result = {"status": "Failure", "message": f"exit code {code}"} if code else {"status": "Success"}
        for stream, data in enumerate([stdout, stderr, json.dumps(result).encode()], 1):
            for at in range(0, len(data), 100):
                self.wfile.write(struct.pack("BBB", 0x82, 1 + len(data[at : at + 100]), stream) + data[at : at + 100])
        self.wfile.write(b"\x88\x00")
        self.close_connection = True
