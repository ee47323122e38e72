"""Puts TLS, SASL and a quota in front of Kafka's mock, which has none. The only user is `flotte`."""

import contextlib
import hashlib
import hmac
import socket
import socketserver
import ssl
import struct
import threading
from base64 import b64decode, b64encode

from far_ends import PASSWORD

HOST = "127.0.0.1"
PRODUCE, METADATA, SASL_HANDSHAKE, API_VERSIONS, SASL_AUTHENTICATE = 0, 3, 17, 18, 36
UNSUPPORTED_MECHANISM, AUTHENTICATION_FAILED = 33, 58
MECHANISMS = {"PLAIN": None, "SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}
# Kafka asks for at least 4,096 rounds. A debug build would spend seconds on the logins of its lanes.
SALT, ROUNDS = b"sixteen bytes...", 16


def sized(data, width=4):
    return len(data).to_bytes(width, "big") + data


def frame(stream):
    return stream.read(int.from_bytes(stream.read(4), "big"))


class Connection(socketserver.BaseRequestHandler):
    def handle(self):
        self.is_admitted, self.transcript = not self.server.mechanism, None
        with (contextlib.suppress(OSError), self.server.tls.wrap_socket(self.request, server_side=True) as client,
              socket.create_connection((HOST, self.server.mock_port)) as self.mock, client.makefile("rb") as requests):
            while request := frame(requests):
                client.sendall(sized(request[4:8] + self.answer(request)))

    def forward(self, request):
        self.mock.sendall(sized(request))
        return frame(self.mock.makefile("rb"))[4:]

    def answer(self, request):
        key, version, _, name_bytes = struct.unpack_from(">hhih", request)
        body = request[10 + max(name_bytes, 0):]
        if key == API_VERSIONS:
            answer = self.forward(request)
            error, count = struct.unpack_from(">hi", answer)
            return answer if error else struct.pack(">hi6h", 0, count + 2, SASL_HANDSHAKE, 0, 1, SASL_AUTHENTICATE, 0, 1) + answer[6:]
        if key == SASL_HANDSHAKE:
            offered = sized(self.server.mechanism.encode(), 2)
            return struct.pack(">hi", 0 if body == offered else UNSUPPORTED_MECHANISM, 1) + offered
        if key == SASL_AUTHENTICATE:
            reply = self.log_in(body[4:])
            error, reason = (AUTHENTICATION_FAILED, b"Authentication failed") if reply is None else (0, b"")
            return struct.pack(">h", error) + sized(reason, 2) + sized(reply or b"") + bytes(8 * version)
        if not self.is_admitted:
            raise ConnectionAbortedError
        answer = self.forward(request)
        if key == PRODUCE:
            return answer[:-4] + struct.pack(">i", self.server.throttle_ms)
        if key == METADATA:
            for ports in self.server.ports.items():
                answer = answer.replace(*(HOST.encode() + struct.pack(">i", port) for port in ports))
        return answer

    def log_in(self, message):
        """One step of PLAIN or SCRAM. None is a refusal."""
        if not (digest := MECHANISMS[self.server.mechanism]):
            self.is_admitted = message.split(b"\0")[1:] == [b"flotte", PASSWORD.encode()]
            return b"" if self.is_admitted else None
        if not self.transcript:
            first = message.split(b",", 2)[2]
            user, nonce = first.split(b",")[:2]
            self.transcript = [first, b"%bproxy,s=%b,i=%d" % (nonce, b64encode(SALT), ROUNDS)]
            return self.transcript[1] if user == b"n=flotte" else None
        final, proof = message.split(b",p=")
        signed = b",".join([*self.transcript, final])
        salted = hashlib.pbkdf2_hmac(digest, PASSWORD.encode(), SALT, ROUNDS)
        client_key, server_key = (hmac.digest(salted, name, digest) for name in (b"Client Key", b"Server Key"))
        signature = hmac.digest(hashlib.new(digest, client_key).digest(), signed, digest)
        self.is_admitted = b64decode(proof) == bytes(a ^ b for a, b in zip(client_key, signature, strict=True))
        return b"v=" + b64encode(hmac.digest(server_key, signed, digest)) if self.is_admitted else None


class Proxy(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 64


@contextlib.contextmanager
def proxies(brokers, certificates, mechanism="", throttle_ms=0):
    """The addresses of one proxy for each broker."""
    tls, ports = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), {}
    tls.load_cert_chain(certificates / "server.pem", certificates / "server.key")
    with contextlib.ExitStack() as stack:
        for broker in brokers:
            proxy = stack.enter_context(Proxy((HOST, 0), Connection))
            proxy.tls, proxy.mechanism, proxy.ports, proxy.mock_port = tls, mechanism, ports, int(broker.split(":")[1])
            proxy.throttle_ms = throttle_ms
            ports[proxy.mock_port] = proxy.server_address[1]
            threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
            stack.callback(proxy.shutdown)
        yield [f"{HOST}:{port}" for port in ports.values()]
