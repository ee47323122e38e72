"""Notices nodes that panic or exit by themselves, and keeps their logs in the directory FLOTTE_NODE_LOGS.

A harness stops its nodes with `stop`, and calls `collect` before it deletes their logs. Its last step fails if there are `problems`.
"""

import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path

STEP = "no node panics or exits by itself"
# Each is one line that begins with the name of a node.
problems: list[str] = []
_stopped: set[subprocess.Popen[bytes]] = set()


def environment() -> dict[str, str]:
    """The environment for a node. The variables of the tests would be unknown keys to it."""
    return {name: value for name, value in os.environ.items() if not name.startswith("FLOTTE_")}


def exited(name: str, code: int) -> None:
    problems.append(f"{name} has exited by itself with {code}")


def stop(name: str, process: subprocess.Popen[bytes], how: signal.Signals = signal.SIGKILL) -> None:
    """Sends a signal, and does not wait. The node must still run at its first signal."""
    if process not in _stopped and (code := process.poll()) is not None:
        exited(name, code)
    _stopped.add(process)
    process.send_signal(how)


def check_dev(console: str, killed: Iterable[str]) -> None:
    """Reads the exits that `flotte dev` has reported before it was stopped. `killed` names the nodes that got SIGKILL."""
    expected = [f"{name} was killed by signal 9" for name in killed]
    for end in re.findall(r"flotte dev: (.*); (?:the others continue|no node is left)", console):
        if end in expected:
            expected.remove(end)
        else:
            problems.append(f"{end}, but the test did not stop it")


def collect(log: Path, name: str = "") -> None:
    """Looks for panics in a log, and copies it. The default name is that of the file."""
    name, content = name or log.stem, log.read_bytes()
    problems.extend(f"{name}: {line}" for line in content.decode(errors="replace").splitlines() if " panicked at " in line)
    if folder := os.environ.get("FLOTTE_NODE_LOGS"):
        os.makedirs(folder, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=folder, prefix=f"{name}.", suffix=".log", delete=False) as copy:
            copy.write(content)
        os.chmod(copy.name, 0o644)


def report() -> bool:
    """Prints the result of the last step. Returns whether it passed."""
    print(f"FAIL {STEP}: " + "\n".join(problems) if problems else f"ok   {STEP}", flush=True)
    return not problems
