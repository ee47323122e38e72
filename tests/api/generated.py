"""Generates clients from openapi.json with the usual generators, and uses them against a node."""

import importlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

LISTS = "get_status get_overview list_nodes list_groups list_clients list_sessions list_sinks list_users list_roles list_bans".split()


def run(directory, *command):
    # The generator for Python calls ruff, which lies beside it.
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    done = subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, f"{command[0]}: {done.stdout[-3000:]}{done.stderr[-3000:]}"


def use_python(directory, url, token):
    (directory / "config.yaml").write_text("content_type_overrides: {application/x-ndjson: application/octet-stream}")
    run(directory, "openapi-python-client", "generate", "--path=openapi.json", "--config=config.yaml", "--meta=none", "--fail-on-warning")
    sys.path.insert(0, str(directory))
    package, models = map(importlib.import_module, ["flotte_client", "flotte_client.models"])
    client = package.AuthenticatedClient(url, token, raise_on_unexpected_status=True)
    files = {path.stem: path for path in directory.glob("flotte_client/api/*/[a-z]*.py")}

    def call(operation, *path, status=200, **arguments):
        module = importlib.import_module(f"flotte_client.api.{files[operation].parent.name}.{operation}")
        answer = module.sync_detailed(*path, client=client, **arguments)
        assert answer.status_code == status, (operation, answer.content)
        return answer

    target = models.HttpTargetInput(url=f"{url}/none")
    new = models.SinkSettingsInput(name="python", topics=["python"], qos0=True, overflow=models.SinkOverflow.REFUSE, http=target)
    tag = call("set_sink", status=201, body=new, if_none_match="*").headers["etag"]
    pause = models.SinkSettingsInput(name="python", paused=True)
    sink = call("set_sink", body=pause, if_match=tag).parsed
    assert (sink.state, sink.qos0, sink.overflow) == (models.SinkState.PAUSED, True, models.SinkOverflow.REFUSE), sink
    assert call("set_sink", status=412, body=pause, if_match=tag).parsed.kind == "precondition_failed"

    call("set_role", status=201, body=models.SetRole(name="python", rules=[{"effect": "allow"}]))
    user = call("set_user", status=201, body=models.SetUser(name="py/thon", roles=["python"], generate_secret=True)).parsed
    assert user.credential == models.Credential.SECRET and len(user.secret) == 32
    call("add_ban", status=201, body=models.NewBan(kind=models.BanKind.CLIENT, value="python"))
    # Each answer goes through the generated types.
    for operation in LISTS:
        assert call(operation).parsed is not None, operation
    call("remove_ban", status=204, kind=models.RemoveBanKind.CLIENT, value="python")
    for operation, name in [("remove_user", "py/thon"), ("remove_role", "python"), ("remove_sink", "python")]:
        call(operation, name, status=204)


def use_go(directory, url, token, module):
    for source in [module / "go.mod", module / "go.sum", Path(__file__).with_name("client.go")]:
        shutil.copy(source, directory)
    (directory / "flotte").mkdir()
    run(directory, module / "oapi-codegen", "-generate=types,client", "-package=flotte", "-o=flotte/flotte.go", "openapi.json")
    run(directory, "go", "run", "-mod=mod", "client.go", url, token)
