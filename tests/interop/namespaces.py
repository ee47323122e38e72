"""Two hosts on one Ethernet link, as network namespaces. They have no link to this machine and no name, so nothing stays behind."""

import concurrent.futures
import ctypes
import os
import shutil
import subprocess
import threading

from harness import WAIT_SECONDS, Failure, eventually, expect

CLONE_NEWNET = 0x4000_0000
IP = shutil.which("ip", path=f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin")
INTERFACE = "eth0"


class Host:
    """A thread in a network namespace of its own. Sockets and processes that it makes stay in that namespace."""

    def __init__(self):
        self._thread = concurrent.futures.ThreadPoolExecutor(1)
        self.thread_id = self.call(unshare)
        self.ip("link set lo up")

    def call(self, function, *arguments):
        return self._thread.submit(function, *arguments).result()

    def ip(self, command):
        words = [IP, *command.split()]
        done = self.call(lambda: subprocess.run(words, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False))
        expect(done.returncode == 0, f"ip {command}: {done.stderr.strip()}")
        return done.stdout

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._thread.shutdown()


def unshare():
    """Moves this thread into a new namespace, and returns its id. Python has os.unshare only from 3.12 on."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise Failure(f"unshare: {os.strerror(ctypes.get_errno())}")
    return threading.get_native_id()


def link(one, two):
    """Connects the hosts. They get the addresses 192.0.2.N, 2001:db8::N and fe80::N, with N = 1 and 2."""
    one.ip(f"link add {INTERFACE} type veth peer name {INTERFACE} netns {two.thread_id}")
    for number, host in enumerate((one, two), 1):
        # Generated addresses would be unusable during duplicate address detection.
        host.ip(f"link set {INTERFACE} addrgenmode none")
        host.ip(f"address add 192.0.2.{number}/24 broadcast + dev {INTERFACE}")
        host.ip(f"address add 2001:db8::{number}/64 dev {INTERFACE} nodad")
        host.ip(f"address add fe80::{number}/64 dev {INTERFACE} nodad")
        host.ip(f"link set {INTERFACE} up")
        host.ip(f"route add default dev {INTERFACE}")
    for host in (one, two):
        eventually("the link carries IPv6 multicast", lambda: host.ip(f"-6 route show table local ff00::/8 dev {INTERFACE}"))


def missing():
    """Why such hosts cannot be made here, or None."""
    if not IP:
        return "no ip (Debian package iproute2)"
    try:
        with Host() as one, Host() as two:
            link(one, two)
    except Failure as error:
        return f"no network namespaces with veth and IPv6 ({error})"
    return None
