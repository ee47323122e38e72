"""Checks the admin API of three real nodes against its OpenAPI document. Usage: contract.py FLOTTE

Schemathesis makes valid and invalid requests from the document. It cannot guess the id of a client, and must not stop nodes or
make them dial random addresses. So a walk written by hand also gets a success from every operation, with lists that are not empty.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path

import generated
import node_logs
import requests
import schemathesis
from live_cluster import Failed, Processes, start_cluster, wait_for
from openapi_spec_validator import OpenAPIV31SpecValidator
from schemathesis.specs.openapi import checks

BASE = "/api/v1"
ANSWER_CHECKS = [checks.status_code_conformance, checks.content_type_conformance, checks.response_schema_conformance]
GENERATED_CHECKS = [check.__name__ for check in ANSWER_CHECKS] + ["unsupported_method", "negative_data_rejection", "ignored_auth"]
# These change the membership, stop a node, flood its log, make it call any address or wait for minutes. Only the walk sends them.
DANGEROUS = "^(join|leave|recover|drain|setLogLevel|setSink|askDevice)$"
EXAMPLES = 100 if os.environ.get("FLOTTE_LONG") == "1" else 5
CONFIG = """
[admin]
tokens_file = "tokens"
[metrics.topics]
plant = "plant/#"
[sparkplug]
aware = true
[cluster]
# Above the default: the load of other tests must not make a node lose its lease.
node_down_after_ms = 8000
"""


class Api:
    """Sends requests to one node, and checks each answer against the document."""

    def __init__(self, node, token, succeeded):
        self.url, self.succeeded = f"http://{node['admin']}", succeeded
        self.headers = {"Authorization": f"Bearer {token}"}
        self.document = requests.get(f"{self.url}{BASE}/openapi.json", headers=self.headers, timeout=30).json()
        self.schema = schemathesis.openapi.from_dict(closed(self.document))

    def __call__(self, request, status=200, /, id=None, body=None, **query):
        method, path = request.split()
        operation = self.schema[BASE + path][method]
        parts = {"query": query, "path_parameters": {} if id is None else {"name" if "{name}" in path else "id": id}}
        if body is not None:
            parts |= {"body": body, "media_type": "application/octet-stream" if isinstance(body, bytes) else "application/json"}
        case = operation.Case(**parts)
        response = case.call(base_url=self.url, headers=self.headers, timeout=60)
        case.validate_response(response, checks=ANSWER_CHECKS)
        if status not in (None, response.status_code):
            raise Failed(f"{request}: {response.status_code}, not {status}: {response.text}")
        if response.status_code < 300:
            self.succeeded.add(operation.definition.raw["operationId"])
        return response.json() if "application/json" in response.headers.get("content-type", []) else response.content

    def items(self, request, **arguments):
        """Waits until a list is not empty."""
        wait_for(lambda: [] if self(request, **arguments)["items"] else [f"{request} has no items"])


def closed(document):
    """A copy in which an answer may have no field that the document lacks."""
    document = json.loads(json.dumps(document))
    for name, schema in document["components"]["schemas"].items():
        if "properties" in schema and name != "Problem":
            schema["additionalProperties"] = False
    return document


class Contract:
    def __init__(self, processes, flotte):
        self.processes, self.flotte, self.succeeded = processes, flotte, set()
        self.token = processes.run(flotte, "token", "new", "tokens", "test", "--role=operator").strip()
        tls = processes.run(flotte, "config", "dev-certs", ".").replace("127.0.0.1:8883", "127.0.0.1:0")
        config, text = processes.directory / "flotte.toml", f"{tls}\n{CONFIG}"
        # The bridge stays down. Later nodes get none, because a restore needs an empty cluster.
        config.write_text(f'{text}[[bridge]]\nname = "up"\naddress = "127.0.0.1:1"\ntopics = ["plant/#"]\n')
        self.nodes = self.start("node", 3)
        config.write_text(text)
        self.api = Api(self.nodes[0], self.token, self.succeeded)

    def start(self, name, size):
        nodes = list(start_cluster(self.processes, self.flotte, name, size).values())
        wait_for(lambda: [f"{node} is not ready" for node in nodes if not requests.get(f"http://{node['admin']}/readyz", timeout=30).ok])
        return nodes

    def subscribe(self, client, *options):
        host, port = self.nodes[1]["mqtt"].split(":")
        self.processes.start(client, self.flotte, "sub", "-h", host, "-p", port, "-i", client, "-q", "1", *options)
        self.api.items("GET /subscriptions", client=client)

    def test_the_document_is_valid_openapi_3_1(self):
        OpenAPIV31SpecValidator(self.api.document).validate()

    def test_clients_and_messages(self):
        api = self.api
        self.subscribe("durable", "-c", "-t", "plant/#", "-t", "$share/group/plant/#")
        self.subscribe("live", "-t", "plant/#")
        trace = api("POST /traces", 201, body={"topic": "plant/#", "payloads": True})["id"]
        api("POST /publish", body={"topic": "plant/pump", "payload": "on", "qos": 1, "retain": True})
        api("POST /bans", 201, body={"kind": "user", "value": "gone", "duration_s": 600})
        api("POST /device-topics", 201, body={"pattern": "fleet/{client}/state"})
        api("POST /device-topics", 202, body={"pattern": "plant/{client}"})
        api("GET /device-topics")
        api("GET /device-topics/suggestions")
        for status in (202, 200):
            api("POST /shares/lanes", status, body={"filter": "$share/group/plant/#"})
        api("POST /shares/lanes", 404, body={"filter": "$share/none/plant/#"})
        for name in "nodes groups listeners bridges certificates doctor clients top sessions shares retained retained/levels bans traces topic-counts".split():
            api.items(f"GET /{name}")
        for name in "status overview me rebalance cluster/shape openapi.json".split():
            api(f"GET /{name}")
        for rest in ("NBIRTH/edge", "DBIRTH/edge/pump", "DDEATH/edge/pump"):
            api("POST /publish", body={"topic": f"spBv1.0/plant/{rest}", "payload_base64": "CAE="})
        api.items("GET /sparkplug", group="plant")
        api.items("GET /receivers", topic="plant/pump")
        api.items("GET /clients/{id}/events", id="live")
        api.items("GET /traces/{id}/records", id=trace)
        api("GET /traces/{id}", id=trace)
        api("GET /clients/{id}", id="live")
        api("GET /sessions/{id}", id="durable")
        api("GET /retained", topic="plant/pump")
        api("GET /routes", topic="plant/pump")
        api("GET /why", client="live", topic="plant/pump")
        api("GET /acl/test", client="live", action="publish", topic="plant/pump")
        self.backup = api("GET /backup")
        api("DELETE /traces/{id}", 204, id=trace)
        api("DELETE /bans", 204, kind="user", value="gone")
        api("DELETE /retained", 204, topic="plant/pump")
        api("DELETE /clients/{id}", 204, id="live")
        api("DELETE /sessions/{id}", 204, id="durable")

    def test_users_and_roles(self):
        api = self.api
        for status in (201, 200):
            api("POST /roles", status, body={"name": "device", "rules": [{"effect": "allow"}]})
            api("POST /users", status, body={"name": "pump", "generate_secret": True, "roles": ["device"]})
        api("POST /user-batches", body={"items": [{"name": "pump", "generate_secret": True}]})
        api("POST /access-costs", body={"role": {"name": "device", "rules": []}})
        for path, name in [("users", "pump"), ("roles", "device")]:
            api.items(f"GET /{path}")
            api(f"GET /{path}/{{name}}", id=name)
            api(f"DELETE /{path}/{{name}}", 204, id=name)

    def test_sinks(self):
        api = self.api
        # No payload has this field, so the message becomes a dead letter. The test is refused by the node itself.
        http = {"url": f"{api.url}/none", "template": "{{ json.none }}"}
        for status in (201, 200):
            api("POST /sinks", status, body={"name": "hook", "topics": ["sunk"], "http": http})
        api("POST /sink-checks", body={"name": "hook", "qos0": True})
        api("POST /publish", body={"topic": "sunk", "payload": "1", "qos": 1})
        api.items("GET /sinks")
        assert [one.get("sink") for one in api("GET /receivers", topic="sunk")["items"]] == ["hook"]
        api.items("GET /sinks/{name}/dead", id="hook")
        api("GET /sinks/{name}", id="hook")
        api("POST /sinks/{name}/test", id="hook")
        api("POST /sinks/{name}/skip", 202, id="hook")
        api("POST /sinks/{name}/dead", 202, id="hook")
        for narrowed in [{"params": {"id": "1"}}, {"json": {"ids": ["1"]}}, {"json": [1]}]:
            assert requests.delete(f"{api.url}{BASE}/sinks/hook/dead", headers=api.headers, timeout=30, **narrowed).status_code == 400
        api("DELETE /sinks/{name}/dead", 204, id="hook")
        api("DELETE /sinks/{name}", 204, id="hook")

    def test_a_sink_that_publishes_answers_a_request(self):
        api = self.api
        target = {"topic": "echo/reply", "payload": "{{ json + 1 }}", "retain": "same"}
        api("POST /sinks", 201, body={"name": "echo", "topics": ["echo/cmd"], "when": "json > 0", "publish": target})
        assert api("POST /sinks/{name}/render", id="echo", body={"topic": "echo/cmd", "payload": "1"})["outputs"]
        request = {"topic": "echo/cmd", "response_topic": "echo/reply"}
        assert api("POST /requests", body=request | {"payload": "1", "timeout_ms": 50_000})["payload"] == "2"
        api("POST /requests", 504, body=request | {"payload": "0", "timeout_ms": 50})
        api("DELETE /sinks/{name}", 204, id="echo")
        api("POST /requests", 404, body=request)

    def test_the_token_of_a_publisher_opens_three_operations(self):
        token = self.processes.run(self.flotte, "token", "new", "tokens", "backend", "--role=publisher").strip()

        def status(method, path):
            url = self.api.url + re.sub(r"{\w+}", "x", path)
            return requests.request(method, url, headers={"Authorization": f"Bearer {token}"}, timeout=30).status_code

        wait_for(lambda: [] if status("get", f"{BASE}/me") == 200 else ["the token is unknown"])
        operations = [(method, path) for path, methods in self.api.document["paths"].items() for method in methods]
        opened = {path.removeprefix(BASE) for method, path in operations if status(method, path) != 403}
        assert opened == {"/me", "/publish", "/requests"}, opened

    def test_errors_of_the_framework_are_problem_documents(self):
        json_type = {"Content-Type": "application/json"}
        for method, path, headers, body, status, named in [
            ("GET", "/clients?limit=many", {}, None, 400, "limit"),
            ("GET", "/why?client=a", {}, None, 400, "topic"),
            ("GET", "/clients/%ff", {}, None, 400, "UTF-8"),
            ("GET", "/nothing", {}, None, 404, "/api/v1/nothing"),
            ("PUT", "/status", {}, None, 405, "Allow"),
            ("POST", "/bans", {}, "{}", 415, "application/json"),
            ("POST", "/bans", json_type, "{", 400, "line 1"),
            ("POST", "/bans", json_type, '{"kind": "user"}', 422, "value"),
            ("POST", "/bans", json_type, '{"duration_s": -1}', 422, "whole number"),
            ("POST", "/user-batches", json_type, '{"items": [1]}', 422, "an object"),
        ]:
            answer = requests.request(method, self.api.url + BASE + path, headers=self.api.headers | headers, data=body, timeout=30)
            assert answer.headers["Content-Type"] == "application/problem+json", (path, answer.text)
            assert answer.status_code == answer.json()["status"] == status and named in answer.json()["detail"], (path, answer.text)
            assert not re.search(r"Failed to|struct|\bu\d+\b", answer.json()["detail"]), answer.text

    def test_no_refused_body_gets_the_words_of_the_parser(self):
        for path, operations in self.api.document["paths"].items():
            if "application/json" in operations.get("post", {}).get("requestBody", {}).get("content", {}):
                answer = requests.post(self.api.url + path, headers=self.api.headers, json="x", timeout=30)
                assert answer.status_code in (400, 422) and "expected an object" in answer.text and "Failed to" not in answer.text, (path, answer.text)

    def test_generated_clients(self):
        directory = self.processes.directory / "generated"
        directory.mkdir()
        (directory / "openapi.json").write_text(json.dumps(self.api.document))
        generated.use_python(directory, self.api.url, self.token)
        if module := os.environ.get("GO_MODULE"):
            generated.use_go(directory, self.api.url, self.token, Path(module))

    def test_generated_requests(self):
        directory = self.processes.directory
        (directory / "openapi.json").write_text(json.dumps(closed(self.api.document)))
        command = [Path(sys.executable).with_name("schemathesis"), "run", "openapi.json", f"--url={self.api.url}", "--no-color"]
        command += [f"--header=Authorization: Bearer {self.token}", f"--exclude-operation-id-regex={DANGEROUS}", "--workers=2"]
        command += [f"--checks=not_a_server_error,{','.join(GENERATED_CHECKS)}", "--phases=coverage,fuzzing"]
        command += [f"--max-examples={EXAMPLES}", "--suppress-health-check=all", "--generation-deterministic"]
        done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=900)
        print(done.stdout[-(1_000 if done.returncode == 0 else 20_000) :], done.stderr)
        assert done.returncode == 0, f"Schemathesis has ended with {done.returncode}"

    def test_operations_on_nodes(self):
        api = self.api
        api("POST /reload")
        api("POST /log", body={"level": "info", "node": "node-1"})
        api("POST /rebalance", 202)
        api("POST /cluster/shape", 202, body={"voters": 3})
        api("POST /drain", 202, body={"node": "node-2"})
        api("POST /drain", body={"node": "node-2", "undo": True})
        api("POST /cluster/leave", body={"node": "node-2", "stay": True})
        api("POST /recover", body={})
        single = Api(self.start("single", 1)[0], self.token, self.succeeded)
        single("DELETE /restore")
        single("GET /restore")
        single("POST /restore", body=self.backup)
        single("POST /cluster/join", 202, body={"address": self.nodes[0]["cluster"], "force": True})

    def test_answers_without_a_node(self):
        self.processes.kill("node-2")
        for name in "status nodes groups overview listeners doctor clients top sessions subscriptions shares traces".split():
            self.api(f"GET /{name}")

    def test_each_cost_has_a_command_that_asks(self):
        costs = [one["x-cost"] for path in self.api.document["paths"].values() for one in path.values() if "x-cost" in one]
        assert costs
        for cost in costs:
            usage = subprocess.check_output([self.flotte, "ctl", *cost["command"].split(), "--help"], text=True)
            assert "--if-safe" in usage or "--dry-run" in usage, cost

    def test_every_operation_has_succeeded(self):
        operations = {one["operationId"] for path in self.api.document["paths"].values() for one in path.values()}
        # The WebSocket has its tests in tests/cluster.
        assert operations - self.succeeded == {"watch"}, operations - self.succeeded


def main():
    results = []

    def step(name, test, *arguments):
        """Returns what the test returns, or None if it fails."""
        try:
            returned = test(*arguments)
        # Schemathesis raises a group of failures that is no `Exception`.
        except (Exception, BaseExceptionGroup) as error:
            print(f"FAIL {name}: {type(error).__name__}: {error}\n{traceback.format_exc()}")
            results.append(False)
            return None
        print("ok  ", name)
        results.append(True)
        return returned

    with tempfile.TemporaryDirectory(prefix="flotte-api.") as directory, Processes(directory) as processes:
        if contract := step("three nodes start", Contract, processes, sys.argv[1]):
            for name in vars(Contract):
                if name.startswith("test_"):
                    step(name, getattr(contract, name))
    results.append(node_logs.report())
    print(f"api: {results.count(True)} passed, {results.count(False)} failed")
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
