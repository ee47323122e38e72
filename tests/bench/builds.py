"""Optimised builds of this tree and of earlier releases."""

import fcntl
import os
import re
import subprocess
from pathlib import Path

from brokers import CannotMeasure
from load import progress

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")


def releases() -> dict[str, str]:
    """The commit of each version in the changelog's table of formats, newest first."""
    table = (ROOT / "CHANGELOG.md").read_text().partition("\n## Formats\n")[2].partition("\n## ")[0]
    return dict(re.findall(r"^\| *(\d\S*) *\| *([0-9a-f]{7,40}) *\|", table, re.MULTILINE))


def build(tree: Path = ROOT, target: Path = TARGET) -> Path:
    progress(f"building {tree}")
    command = ["cargo", "build", "--release", "--locked", "--package", "flotte", "--bin", "flotte", "--target-dir", str(target)]
    subprocess.run(command, cwd=tree, check=True)
    return target / "release/flotte"


def build_release(version: str | None) -> Path:
    """Builds this release, or the last one, once. The test kit uses the same folder and lock for its debug build."""
    commits = releases()
    version = version or next(iter(commits), "any release")
    if version not in commits:
        raise CannotMeasure(f"CHANGELOG.md has no commit for {version}; it has {', '.join(commits) or 'none'}")
    folder = TARGET / "releases" / version
    tree, binary = folder / "tree", folder / "target/release/flotte"
    tree.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not binary.exists():
            archive = subprocess.check_output(["git", "archive", commits[version]], cwd=ROOT)
            subprocess.run(["tar", "-x"], input=archive, cwd=tree, check=True)
            build(tree, folder / "target")
    return binary
