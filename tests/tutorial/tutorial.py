"""Follows pages of the manual as a reader does, in a temporary folder and on free ports.

Usage: tutorial.py FLOTTE VENV NODE_MODULES PAGE...

A `python` or `js` block is saved under the name in its first line. In a `console` block, a line that begins with `$ ` is a
command, and the lines below it are its output, where `...` stands for any text. Lines that are indented by four spaces
continue a command. A command that ends with ` &` runs until the end of the page. VENV and NODE_MODULES hold what the `sh` blocks install.
"""

import contextlib
import os
import random
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import node_logs

TIMEOUT_S = 60
# The ports of the first node on the page. `flotte dev` adds 10,000 for each further node.
PORT_FLAGS = {"--mqtt-port": 1883, "--cluster-port": 7883, "--admin-port": 8080}
WEBHOOK_PORT = "9000"
NODE_OFFSETS = (0, 10_000, 20_000)
# Above the default: the load of other tests must not make a node lose its lease.
DOWN_AFTER_MS = 6_000


class Reader:
    """The reader's two terminals: one runs `flotte dev`, the other all remaining commands."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.dev: subprocess.Popen[bytes] | None = None
        self.programs: list[subprocess.Popen[bytes]] = []
        self.ports: dict[str, str] = {}
        # Commands that begin like this are repeated until their output matches.
        self.repeated: tuple[str, ...] = ()
        self.first_pid = ""
        self.killed: list[str] = []
        self.environment = node_logs.environment()
        self.environment |= {"PATH": f"{folder / 'bin'}:{os.environ['PATH']}", "TMPDIR": str(folder)}
        self.environment["FLOTTE_CLUSTER__NODE_DOWN_AFTER_MS"] = str(DOWN_AFTER_MS)

    def follow(self, page: Path) -> Iterator[bool]:
        """Yields whether each command works. Stops at a failure, because each step builds on the one before."""
        for command, shown in commands(page.read_text(encoding="utf-8"), self.folder):
            deadline = time.monotonic() + TIMEOUT_S
            while (problem := self.problem(command, shown)) and command.startswith(self.repeated) and time.monotonic() < deadline:
                time.sleep(0.2)
            title = command.splitlines()[0]
            print(f"FAIL {title}: {problem}" if problem else f"ok     {title}", flush=True)
            yield not problem
            if problem:
                return

    def problem(self, command: str, shown: str) -> str | None:
        """Runs a command of the page. Returns how its result differs from the page, if it does."""
        code, output = self.start_cluster(command) if command.endswith("flotte dev") else self.run(command)
        if code != 0:
            return f"exit code {code}: {output}"
        if command == "kill -9 PID":
            self.killed.append("dev-1")
        if not matches(self.with_real_ports(shown), output):
            return f"the output differs from the page, which shows:\n{shown}\nthe command printed:\n{output}"
        return None

    def start_cluster(self, command: str) -> tuple[int, str]:
        """Replaces the cluster. Returns the output up to the end of the list of nodes."""
        self.stop_cluster()
        first = dict(zip(PORT_FLAGS, free_ports(), strict=False))
        self.ports |= {str(port + offset): str(first[flag] + offset) for flag, port in PORT_FLAGS.items() for offset in NODE_OFFSETS}
        self.environment["FLOTTE_URL"] = f"http://127.0.0.1:{first['--admin-port']}"
        log = self.folder / "dev.log"
        with log.open("wb") as file:
            shell = ["bash", "-c", " ".join(["exec env", command, *(f"{flag}={port}" for flag, port in first.items())])]
            self.dev = subprocess.Popen(shell, cwd=self.folder, env=self.environment, stdout=file, stderr=file)
        deadline = time.monotonic() + TIMEOUT_S
        while self.dev.poll() is None and time.monotonic() < deadline:
            if ready := re.search(r"nodes are ready:\n.* pid (\d+)\n(?:.+\n)+(?=\n)", output := log.read_text()):
                self.first_pid = ready[1]
                return 0, output[: ready.end()]
            time.sleep(0.05)
        return self.dev.returncode or 1, log.read_text()

    def stop_cluster(self) -> None:
        """Presses Ctrl-C. `flotte dev` itself kills nodes that do not stop in time."""
        if self.dev:
            node_logs.stop("dev", self.dev, signal.SIGINT)
            self.dev.wait()
            log = self.folder / "dev.log"
            node_logs.check_dev(log.read_text(errors="replace"), self.killed)
            node_logs.collect(log)
            self.dev, self.killed = None, []

    def run(self, command: str) -> tuple[int, str]:
        command = self.with_real_ports(command).replace("PID", self.first_pid)
        if command.endswith(" &"):
            self.programs.append(subprocess.Popen(["bash", "-c", f"exec {command[:-2]}"], cwd=self.folder, env=self.environment))
            return 0, ""
        done = subprocess.run(
            ["timeout", str(TIMEOUT_S), "bash", "-c", command],
            cwd=self.folder,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        return done.returncode, done.stdout

    def with_real_ports(self, text: str) -> str:
        return re.sub(r"\d+", lambda number: self.ports.get(number[0], number[0]), text)


def free_ports() -> Iterator[int]:
    """Ports that are free for all three nodes. They stay below the range from which the kernel takes source ports."""
    for port in random.sample(range(10_000, 12_700), 2_700):
        if all(is_free(port + offset) for offset in NODE_OFFSETS):
            yield port


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def matches(shown: str, output: str) -> bool:
    """A line of `...` stands for any number of lines. Within a line, `...` stands for any part of that line."""
    # The width of a column depends on the text that `...` leaves out.
    shown, output = (re.sub(" +", " ", text) for text in (shown, output))
    lines = (
        r"(?:.*\n)*" if line == "..." else ".*".join(map(re.escape, line.split("..."))) + "\n" for line in shown.splitlines()
    )
    return re.fullmatch("".join(lines), output.removesuffix("\n") + "\n" if output else "") is not None


def commands(page: str, folder: Path) -> Iterator[tuple[str, str]]:
    """Yields each command with its output on the page, and saves the programs on the way."""
    for language, block in re.findall(r"^```(\w+)\n(.*?)^```$", page, flags=re.DOTALL | re.MULTILINE):
        if language in ("python", "js"):
            (folder / block.split()[1]).write_text(block)
        elif language == "console":
            yield from re.findall(r"^\$ (.*(?:\n {4}.*)*)\n((?:(?!\$ ).*\n)*)", block, flags=re.MULTILINE)


@contextlib.contextmanager
def reading(links: dict[str, Path]) -> Iterator[Reader]:
    """A reader in a temporary folder with these symbolic links."""
    with tempfile.TemporaryDirectory(prefix="flotte-tutorial-") as name:
        folder = Path(name)
        (folder / "bin").mkdir()
        for link, target in links.items():
            (folder / link).symlink_to(target)
        reader = Reader(folder)
        try:
            yield reader
        finally:
            for program in reader.programs:
                program.kill()
                program.wait()
            reader.stop_cluster()


def main() -> int:
    flotte, venv, node_modules, *pages = (Path(argument).absolute() for argument in sys.argv[1:])
    # Unwind at SIGTERM, so that the cluster stops.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    results: list[bool] = []
    for page in pages:
        with reading({"bin/flotte": flotte, "venv": venv, "node_modules": node_modules}) as reader:
            reader.ports[WEBHOOK_PORT] = str(next(free_ports()))
            # These wait for a program in the background.
            reader.repeated = ("cat ", "curl ")
            results += reader.follow(page)
    results.append(node_logs.report())
    passed, failed = results.count(True), results.count(False)
    print(f"tutorial: {passed} passed, {failed} failed")
    # The last step alone proves nothing.
    return 0 if passed > 1 and not failed else 1


if __name__ == "__main__":
    sys.exit(main())
