"""A bridge at QoS 1. Publishers are at the broker with the bridge. Subscribers are at the broker on the other side."""

import contextlib
import re
import tempfile
import time
from functools import partial

from brokers import Broker
from load import SETTLE_S, Figure, Side

# Both bridges speak 5.0, and may have this many messages in flight.
WINDOW = 1_000


class Bridging(Broker):
    """Flotte or mosquitto, with a bridge that sends all topics to `remote`."""

    def __init__(self, program, directory, remote):
        super().__init__(program, directory)
        self.remote = remote

    def spawn(self, command, settings=None):
        config = self.directory / "mosquitto.conf"
        if config.exists():
            config.write_text(f"{config.read_text()}max_queued_messages 100000\nconnection up\naddress {self.remote.addr}\n"
                              "bridge_protocol_version mqttv50\nnotifications false\ntopic # out 1\n")
        else:
            keys = {"ADDRESS": self.remote.addr, "TOPICS": "#", "INFLIGHT_MAX": str(WINDOW)}
            settings = settings | {f"FLOTTE_BRIDGE__UP__{key}": value for key, value in keys.items()}
        super().spawn(command, settings)


class Narrow(Broker):
    """mosquitto with its default window of 20 messages."""

    def spawn(self, command, settings=None):
        config = self.directory / "mosquitto.conf"
        config.write_text(re.sub(r"max_inflight_messages \d+\n", "", config.read_text()))
        super().spawn(command, settings)


def throughput(bench, to_peer, remote_kind=Broker):
    with contextlib.ExitStack() as stack:
        def directory():
            return stack.enter_context(tempfile.TemporaryDirectory())

        sides = []
        for program in (bench.broker, bench.peer):
            remote = stack.enter_context(remote_kind(bench.peer if to_peer else bench.broker, directory()))
            local = stack.enter_context(Bridging(program, directory(), remote))
            sides.append(Side([local], [remote], [local]))
        time.sleep(SETTLE_S)
        reports = bench.load(f"pairs -q 1 --pairs 50 --window 16 -d {bench.seconds}", *sides)
    own, other = (report["steps"]["deliver"]["per_s"] for report in reports)
    remote_name = "the narrow peer" if remote_kind is Narrow else "the peer" if to_peer else "Flotte"
    title = f"bridge to {remote_name}, rate against the peer's"
    # The peer on the other side is slower than either bridge, so that ratio has no limit.
    return [Figure(title, "ratio", own / other, least=None if to_peer else 1.0, own=own, other=other)]


MEASUREMENTS = {"bridge": partial(throughput, to_peer=False), "bridge-to-peer": partial(throughput, to_peer=True),
                "bridge-to-narrow-peer": partial(throughput, to_peer=True, remote_kind=Narrow)}
