"""The servers that sinks write to, on loopback ports and in temporary directories. The stage `sinks` uses them, too."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from brokers import START_S, Broker, CannotMeasure, free_addresses

PASSWORD = "it's a pass:word@/%41"
# PostgreSQL and PgBouncer refuse to run as root.
IS_ROOT = os.geteuid() == 0
UNPRIVILEGED = ["setpriv", "--pdeathsig=QUIT", *["--reuid=nobody", "--regid=nogroup", "--clear-groups"] * IS_ROOT]


def find(program):
    folders = [os.environ["PATH"], "/usr/sbin", *map(str, Path("/usr/lib/postgresql").glob("*/bin"))]
    if found := shutil.which(program, path=os.pathsep.join(folders)):
        return found
    raise CannotMeasure(f"there is no program {program}; install it with `tests/sinks/run --prepare`")


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, encoding="utf-8", timeout=START_S, **options)
    if done.returncode:
        raise CannotMeasure(f"{command}: {done.stderr}")
    return done.stdout


class Database(Broker):
    """PostgreSQL or PgBouncer. The user `flotte` owns the database `fleet`, and is no superuser."""

    def __init__(self, program):
        super().__init__(find(program), tempfile.mkdtemp(prefix="flotte-database-"))
        self.port = free_addresses(1)[0].split(":")[1]
        self.url = f"postgres://flotte@127.0.0.1:{self.port}/fleet"

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.crash()
        shutil.rmtree(self.directory)

    def hand_over(self):
        if IS_ROOT:
            run("chown", "--recursive", "nobody", self.directory)

    def spawn(self, command, settings=None):
        super().spawn(command, settings)
        self.wait_until(lambda: re.search("ready to accept connections|process up", self.log.read_text()))

    def crash(self):
        """Ends all connections at once, without a checkpoint."""
        if self.process:
            self.process.send_signal(signal.SIGQUIT)
        self.stop()

    def psql(self):
        return ["env", f"PGPASSWORD={PASSWORD}", "PGCLIENTENCODING=UTF8", find("psql"), "-XAtq", "--set=ON_ERROR_STOP=1", self.url]

    def as_admin(self, *statements):
        run(find("psql"), "-X", "-h", self.directory, "-p", self.port, "postgres", "admin", *(f"-c{one}" for one in statements))

    def serve(self, *flags):
        self.spawn([*UNPRIVILEGED, self.program, "-D", "data", "-h", "127.0.0.1", "-p", self.port, "-k", self.directory, *flags])

    def sql(self, text):
        return run(*self.psql(), input=text).strip()


@contextlib.contextmanager
def postgres(certificates=None):
    """With a folder of `flotte config dev-certs`, the server offers TLS."""
    with Database("postgres") as server:
        folder, flags = server.directory, []
        if certificates:
            cert, key = (shutil.copy(certificates / name, folder) for name in ("server.pem", "server.key"))
            flags += ["--ssl=on", f"--ssl-cert-file={cert}", f"--ssl-key-file={key}"]
        server.hand_over()
        run(*UNPRIVILEGED, find("initdb"), *"data -U admin -E UTF8 --no-locale --no-sync --auth-host=scram-sha-256".split(), cwd=folder)
        server.serve(*flags)
        server.as_admin(f"CREATE USER flotte PASSWORD $${PASSWORD}$$", "CREATE DATABASE fleet OWNER flotte")
        yield server


@contextlib.contextmanager
def standby(primary):
    """A copy of `primary`, for which its commits wait from now on. It is away: `serve` starts it as the next primary."""
    with Database("postgres") as server:
        server.hand_over()
        run(*UNPRIVILEGED, find("pg_basebackup"), "-h", primary.directory, "-p", primary.port,
            *"-U admin -D data --checkpoint=fast --no-sync".split(), cwd=server.directory)
        primary.as_admin("ALTER SYSTEM SET synchronous_standby_names = '*'", "SELECT pg_reload_conf()")
        yield server


@contextlib.contextmanager
def pgbouncer(database):
    """All clients share two connections, one transaction at a time."""
    with Database("pgbouncer") as server:
        (server.directory / "users").write_text(f'"flotte" "{PASSWORD}"\n')
        (server.directory / "pool.ini").write_text(
            f"[databases]\nfleet = host=127.0.0.1 port={database.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {server.port}\nunix_socket_dir =\nauth_type = scram-sha-256\n"
            "auth_file = users\npool_mode = transaction\ndefault_pool_size = 2\nserver_round_robin = 1\n")
        server.hand_over()
        server.spawn([*UNPRIVILEGED, server.program, "pool.ini"])
        yield server
