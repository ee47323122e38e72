"""Renders the chart, and reads what it renders. HELMS has the paths of the Helm binaries, separated by colons."""

import json
import os
import pathlib
import re
import subprocess
import sys
import unittest

import tomli
import yaml

ROOT = pathlib.Path(__file__).resolve().parents[3]
CHART = ROOT / "deploy/helm"
HELMS = os.environ["HELMS"].split(":")
FLOTTE = os.environ["FLOTTE_BIN"]
NAMESPACE = "fleet"


class Failed(Exception):
    """A command or a hook has failed. The argument is its output."""


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False, **options)
    if done.returncode:
        raise Failed(f"{command[0]} ended with {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


def template(values, *flags, helm=HELMS[-1], release="flotte", chart=CHART, kubernetes="1.34.0"):
    flags = ("--kube-version", kubernetes, *flags)
    return run(helm, "template", release, chart, "--namespace", NAMESPACE, "--values", "-", *flags, input=json.dumps(values))


def parse(text):
    """The objects of a manifest, by kind and name."""
    found = [one for one in yaml.load_all(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader)) if one]
    objects = {(one["kind"], one["metadata"]["name"]): one for one in found}
    assert len(objects) == len(found), "two objects have the same name"
    return objects


def render(values, **options):
    return parse(template(values, **options))


def of_kind(objects, kind):
    return [one for (its_kind, _), one in objects.items() if its_kind == kind]


def events(one):
    """The events at which Helm creates an object. Empty for an object that is no hook."""
    return list(filter(None, one["metadata"].get("annotations", {}).get("helm.sh/hook", "").split(",")))


def config_text(objects):
    (text,) = [one["data"]["flotte.toml"] for one in of_kind(objects, "ConfigMap") if "flotte.toml" in one["data"]]
    return text


def config(objects):
    return tomli.loads(config_text(objects))


def read_values(path):
    return yaml.safe_load((ROOT / path).read_text(encoding="utf-8"))


def main():
    """Runs the tests of the calling module. Fails if there are none."""
    result = unittest.main(exit=False, verbosity=2).result
    for test, trace in result.failures + result.errors:
        # The error is the first line of a traceback that is not indented.
        error = re.search(r"^(?!Traceback)\S.*", trace, re.MULTILINE)
        print(f"FAIL {test.id().removeprefix('__main__.')}: {error[0] if error else trace}")
    sys.exit(0 if result.wasSuccessful() and result.testsRun else 1)
