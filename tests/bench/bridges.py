"""A bridge at QoS 1. Publishers are at the broker with the bridge. Subscribers are at the broker on the other side."""

import contextlib
import tempfile
import time
from functools import partial

from brokers import Broker, fresh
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


def throughput(bench, to_peer):
    with contextlib.ExitStack() as stack:
        sides = []
        for program in (bench.broker, bench.peer):
            remote = stack.enter_context(fresh(bench.peer if to_peer else bench.broker))
            local = stack.enter_context(Bridging(program, stack.enter_context(tempfile.TemporaryDirectory()), remote))
            sides.append(Side([local], [remote], [local]))
        time.sleep(SETTLE_S)
        reports = bench.load(f"pairs -q 1 --pairs 50 --window 16 -d {bench.seconds}", *sides)
    own, other = (report["steps"]["deliver"]["per_s"] for report in reports)
    title = f"bridge to {'the peer' if to_peer else 'Flotte'}, rate against the peer's"
    # The peer on the other side is slower than either bridge, so that ratio has no limit.
    return [Figure(title, "ratio", own / other, least=None if to_peer else 1.0, own=own, other=other)]


MEASUREMENTS = {"bridge": partial(throughput, to_peer=False), "bridge-to-peer": partial(throughput, to_peer=True)}
