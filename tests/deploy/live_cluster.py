"""Starts nodes, clients and a Prometheus on free loopback ports, for live_monitoring.py."""

import http.server
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

import node_logs

PATIENCE_S = float(os.environ.get("FLOTTE_TEST_PATIENCE_S", "60"))
# The job has no "flotte" in its name, and has characters that are special in a regular expression.
JOB = "mqtt (eu+us)"
USER, PASSWORD = "alice", "secret"


class Failed(Exception):
    """What the test waited for did not happen."""


def wait_for(problems):
    """Waits until the generator function `problems` yields nothing."""
    deadline = time.monotonic() + PATIENCE_S
    while found := list(problems()):
        if time.monotonic() > deadline:
            raise Failed("\n".join(found))
        time.sleep(0.5)


class Processes:
    """Runs processes in a directory, with their logs in it. Kills them at the end, and collects the logs."""

    def __init__(self, directory):
        self.directory = Path(directory)
        self.running, self.nodes = {}, set()

    def __enter__(self):
        # A timeout sends SIGTERM. Clean up in that case, too.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        return self

    def __exit__(self, *_):
        for name in self.running:
            self.kill(name)
            node_logs.collect(self.directory / f"{name}.log")

    def kill(self, name):
        process = self.running[name]
        if name in self.nodes:
            node_logs.stop(name, process)
        else:
            process.kill()
        process.wait()

    def run(self, *command, text=""):
        done = subprocess.run(
            command, cwd=self.directory, env=node_logs.environment(), input=text, capture_output=True, text=True, timeout=PATIENCE_S
        )
        if done.returncode != 0:
            raise Failed(f"{command}: {done.stderr}")
        return done.stdout

    def start(self, name, *command):
        with open(self.directory / f"{name}.log", "wb") as log:
            self.running[name] = subprocess.Popen(command, cwd=self.directory, env=node_logs.environment(), stdout=log, stderr=log)

    def log(self, name):
        return (self.directory / f"{name}.log").read_text(encoding="utf-8")

    def logged(self, name, pattern):
        """Waits for a line of a log, and returns the first group of the pattern."""

        def missing():
            if not re.search(pattern, text := self.log(name), flags=re.MULTILINE):
                yield f"{name} has not logged {pattern}:\n{text[-2000:]}"

        wait_for(missing)
        return re.search(pattern, self.log(name), flags=re.MULTILINE)[1]


class LoginServices(http.server.BaseHTTPRequestHandler):
    """A key set, a login service that leaves every client to the password file, and rules that allow everything."""

    def do_GET(self):
        self.answer({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "test", "x": "A" * 43}]})

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.answer({"result": "allow", "rules": [{"effect": "allow"}]} if self.path == "/rules" else {"result": "ignore"})

    def answer(self, document):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def log_message(self, *_):
        pass


def configure(processes, flotte):
    """Writes flotte.toml and sink.json. They turn on every feature that has metrics of its own."""
    directory = processes.directory
    tls = processes.run(flotte, "config", "dev-certs", ".").replace("127.0.0.1:8883", "127.0.0.1:0")
    (directory / "index").touch()
    (directory / "ca.cnf").write_text("[ca]\ndefault_ca = own\n[own]\ndatabase = index\ncrlnumber = number\ndefault_md = sha256\n")
    (directory / "number").write_text("01\n")
    processes.run("openssl", *"ca -config ca.cnf -cert ca.pem -keyfile ca.key -gencrl -crldays 30 -out crl.pem".split())
    processes.run(flotte, "passwd", "passwords", USER, text=PASSWORD)
    services = http.server.ThreadingHTTPServer(("127.0.0.1", 0), LoginServices)
    threading.Thread(target=services.serve_forever, daemon=True).start()
    # The services accept every POST.
    sink = {"topics": ["#"], "http": {"url": f"http://127.0.0.1:{services.server_port}/sink"}}
    (directory / "sink.json").write_text(json.dumps(sink))
    (directory / "flotte.toml").write_text(f"""{tls}tls.crl = "crl.pem"

[auth]
chain = ["http", "jwt", "password-file"]
http.url = "http://127.0.0.1:{services.server_port}/login"
http.rules_url = "http://127.0.0.1:{services.server_port}/rules"
http.rules_for = ["password-file"]
jwt.jwks_url = "http://127.0.0.1:{services.server_port}/keys"
jwt.issuer = "test"
jwt.audience = "flotte"
password-file.file = "passwords"

# The service on the other side is no broker, so this bridge stays down.
[[bridge]]
name = "cloud"
address = "127.0.0.1:{services.server_port}"
direction = "in"
topics = ["commands/#"]
""")


def start_cluster(processes, flotte, namespace, size):
    """Returns the addresses of each node, by the names in its ready line."""
    nodes, join = {}, []
    for index in range(size):
        name = f"{namespace}-{index}"
        binds = [f"--{port}-bind=127.0.0.1:0" for port in ("mqtt", "cluster", "admin")]
        processes.start(name, flotte, "serve", "--config=flotte.toml", f"--node-name={name}", f"--data-dir={name}", *binds, *join)
        processes.nodes.add(name)
        nodes[name] = dict(pair.split("=") for pair in processes.logged(name, r"^ready (.*)\n").split())
        join = join or ["--join", nodes[name]["cluster"]]
    return nodes


def start_clients(processes, flotte, nodes):
    """Starts durable and live sessions that publish and subscribe at all nodes."""
    addresses = [node["mqtt"] for node in nodes.values()]
    command = [flotte, "verify", "-u", USER, "-P", PASSWORD, "--subscribers=1", "--live=3", *addresses]
    processes.start("clients", *command)

    def not_running():
        if "kill any node now" not in (log := processes.log("clients")):
            yield f"the clients have not started: {log}"

    wait_for(not_running)


class Prometheus:
    """Scrapes clusters, given as namespace and nodes. All have the same job, and their instances have the same names."""

    def __init__(self, processes, binary, rules, clusters):
        targets = [
            {"targets": [node["admin"]], "labels": {"namespace": namespace, "instance": f"node-{index}"}}
            for namespace, nodes in clusters.items()
            for index, node in enumerate(nodes.values())
        ]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(Path(rules).resolve())],
            "scrape_configs": [{"job_name": JOB, "static_configs": targets}],
        }
        (processes.directory / "prometheus.yml").write_text(json.dumps(config))
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--web.listen-address=127.0.0.1:0"]
        processes.start("prometheus", binary, *flags)
        self.address = processes.logged("prometheus", r'msg="Listening on".* address=(\S+)\n')
        processes.logged("prometheus", "(Server is ready)")

    def get(self, path, **arguments):
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(arguments)}"
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=PATIENCE_S) as answer:
                return json.load(answer)["data"]
        except urllib.error.HTTPError as error:
            raise Failed(f"{arguments}: {error.read().decode()}") from error

    def query(self, query):
        """Pairs of labels and value."""
        return [(series["metric"], float(series["value"][1])) for series in self.get("query", query=query)["result"]]
