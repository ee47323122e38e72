"""The other brokers that the package registries have: how to install each, and how to start it on the loopback interface.

A starter gets the program, an empty directory and a function that gives free ports. The first of these ports is for MQTT.
It writes the configuration, and returns the command and its environment.
"""

import glob
import os
from pathlib import Path
from typing import Callable, NamedTuple


class Peer(NamedTuple):
    program: str
    install: str
    start: Callable
    # A user name and a password, if the peer wants them even from anonymous clients.
    login: tuple = ()


def write(directory, name, text):
    (directory / name).write_text(text)
    return directory / name


def mosquitto(program, directory, port):
    config = (f"listener {port()} 127.0.0.1\nallow_anonymous true\n"
              # Started as root, it would become a user who cannot write to the directory.
              f"persistence true\npersistence_location {directory}/\nuser root\n"
              "set_tcp_nodelay true\nmax_inflight_messages 1000\nlog_type error\n")
    return [program, "-c", write(directory, "mosquitto.conf", config)], {}


def nats(program, directory, port):
    config = f"""
        mqtt {{ listen: "127.0.0.1:{port()}" }}
        listen: "127.0.0.1:{port()}"
        server_name: bench
        jetstream {{ store_dir: "{directory}" }}
    """
    return [program, "-c", write(directory, "nats.conf", config)], {}


def rabbitmq(program, directory, port):
    config = (f"mqtt.listeners.tcp.1 = 127.0.0.1:{port()}\nmqtt.allow_anonymous = true\nmqtt.prefetch = 1000\nlisteners.tcp = none\n"
              "distribution.listener.interface = 127.0.0.1\nlog.console = true\nlog.console.level = error\nlog.file = false\n")
    environment = {
        "HOME": directory, "ERL_EPMD_PORT": port(), "RABBITMQ_DIST_PORT": port(), "RABBITMQ_NODENAME": "bench@localhost",
        "RABBITMQ_CONFIG_FILE": write(directory, "rabbitmq.conf", config), "RABBITMQ_MNESIA_BASE": directory / "data",
        "RABBITMQ_ENABLED_PLUGINS_FILE": write(directory, "plugins", "[rabbitmq_mqtt]."), "RABBITMQ_LOG_BASE": directory,
        "ERL_EPMD_ADDRESS": "127.0.0.1",
    }
    # Erlang would start its port mapper as a daemon, which outlives the broker.
    return ["sh", "-c", 'epmd & until epmd -names; do sleep 0.1; done; exec "$0"', program], environment


def ejabberd(program, directory, port):
    config = f"""
        hosts: [localhost]
        loglevel: error
        acme: {{auto: false}}
        auth_method: [anonymous]
        anonymous_protocol: both
        allow_multiple_connections: true
        listen: [{{port: {port()}, ip: 127.0.0.1, module: mod_mqtt, backlog: 1000}}]
        modules: {{mod_mqtt: {{}}}}
    """
    # ejabberdctl changes the user and uses the system's directories, so Erlang is started directly.
    environment = {
        "HOME": directory, "EJABBERD_CONFIG_PATH": write(directory, "ejabberd.yml", config),
        "EJABBERD_LOG_PATH": directory / "ejabberd.log",
        "ERL_LIBS": os.pathsep.join({str(Path(found).parent) for found in glob.glob("/usr/lib/*/ejabberd-*")}),
    }
    return ["erl", "-noinput", "-mnesia", "dir", f'"{directory}/data"', "-s", "ejabberd"], environment


def aedes(program, _, port):
    return [program, "start", "--host", "127.0.0.1", "--port", port()], {}


def amqtt(program, directory, port):
    config = f"""
        listeners: {{default: {{type: tcp, bind: "127.0.0.1:{port()}"}}}}
        plugins: {{amqtt.plugins.authentication.AnonymousAuthPlugin: {{allow_anonymous: true}}}}
    """
    return [program, "-c", write(directory, "amqtt.yaml", config)], {}


def rumqttd(program, directory, port):
    config = f"""
        id = 0
        router = {{ max_connections = 20000, max_outgoing_packet_count = 200, max_segment_size = 104857600, max_segment_count = 10 }}
        [v4.1]
        name = "bench"
        listen = "127.0.0.1:{port()}"
        next_connection_delay_ms = 0
        connections = {{ connection_timeout_ms = 60000, max_payload_size = 1048576, max_inflight_count = 1000, dynamic_filters = true }}
    """
    return [program, "--quiet", "--config", write(directory, "rumqttd.toml", config)], {}


def rmqtt(program, directory, port):
    config = f"""
        listener.tcp.external = {{ addr = "127.0.0.1:{port()}", allow_anonymous = true, nodelay = true, max_inflight = 1000 }}
        node.id = 1
        rpc.server_addr = "127.0.0.1:{port()}"
        log = {{ to = "console", level = "error" }}
        plugins.dir = "{directory}"
        plugins.default_startups = ["rmqtt-retainer"]
        plugins.disabled_default_startups = ["rmqtt-acl", "rmqtt-http-api"]
    """
    write(directory, "rmqtt-retainer.toml", 'storage.type = "ram"\n')
    return [program, "--config", write(directory, "rmqtt.toml", config)], {}


PEERS = {
    "mosquitto": Peer("mosquitto", "apt-get install mosquitto", mosquitto),
    "nats": Peer("nats-server", "apt-get install nats-server", nats),
    # The script in /usr/sbin changes the user, and uses the system's directories.
    "rabbitmq": Peer("/usr/lib/rabbitmq/bin/rabbitmq-server", "apt-get install rabbitmq-server", rabbitmq),
    "ejabberd": Peer("ejabberdctl", "apt-get install ejabberd", ejabberd, ("bench@localhost", "bench")),
    "aedes": Peer("aedes", "npm install --global aedes-cli", aedes),
    "amqtt": Peer("amqtt", "pip install amqtt", amqtt),
    "rumqttd": Peer("rumqttd", "cargo install rumqttd", rumqttd),
    "rmqtt": Peer("rmqttd", "cargo install rmqttd", rmqtt),
}


def peer_of(program):
    """The peer whose program has this file name, or None for Flotte."""
    return next((peer for peer in PEERS.values() if Path(peer.program).name == Path(program).name), None)
