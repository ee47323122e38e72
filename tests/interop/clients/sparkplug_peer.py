"""An edge node or a host application made with pysparkplug. It has a Python of its own, because it needs paho-mqtt 1.

Usage: sparkplug_peer.py edge|host PORT GROUP
Each line on stdout is a message that it has received. It ends when stdin is closed."""

import sys

import pysparkplug as psp

HOST = "127.0.0.1"
HOST_ID = "scada"


def metric(name, value):
    return psp.Metric(timestamp=psp.get_current_timestamp(), name=name, datatype=psp.DataType.INT32, value=value)


def edge(port, group):
    """Publishes the births of an edge node with one device, and answers each command with data."""

    def obey(node, message):
        node.update_device("pump", [metric("speed", message.payload.metrics[0].value)])

    node = psp.EdgeNode(group, "edge", [metric("uptime", 1)], psp.Client(client_id=f"{group}-edge"))
    node.register(psp.Device("pump", [metric("speed", 0)], obey))
    node.connect(HOST, port=port)


def host(port, group):
    """Announces its STATE, prints what it decodes, and sends each line of stdin to the device as its speed."""
    client = psp.Client(client_id=f"{group}-host")
    state_topic = psp.Topic(message_type=psp.MessageType.STATE, sparkplug_host_id=HOST_ID)
    started = psp.get_current_timestamp()

    def state(online):
        return psp.Message(state_topic, psp.State(started, online), psp.QoS.AT_LEAST_ONCE, retain=True)

    def tell(_, message):
        topic, payload = message.topic, message.payload
        if topic.message_type == psp.MessageType.STATE:
            print("STATE", payload.online, flush=True)
            return
        metrics = [payload.bd_seq_metric] if topic.message_type == psp.MessageType.NDEATH else payload.metrics
        print(topic.message_type, *(f"{one.name}={one.value}" for one in metrics), flush=True)

    client.set_will(state(False))
    client.subscribe(psp.Topic(group_id=group, message_type="#"), psp.QoS.AT_LEAST_ONCE, tell)
    client.subscribe(state_topic, psp.QoS.AT_LEAST_ONCE, tell)
    client.connect(HOST, port=port, callback=lambda _: client.publish(state(True)))
    for line in sys.stdin:
        command = psp.DCmd(psp.get_current_timestamp(), (metric("speed", int(line)),))
        to = psp.Topic(group, psp.MessageType.DCMD, "edge", "pump")
        client.publish(psp.Message(to, command, psp.QoS.AT_MOST_ONCE, retain=False), include_dtypes=True)


if __name__ == "__main__":
    {"edge": edge, "host": host}[sys.argv[1]](int(sys.argv[2]), sys.argv[3])
    sys.stdin.read()
