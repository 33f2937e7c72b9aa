"""Sends the requests of KEDA's Kafka scaler to a worker: `lag`.

They were recorded from the scaler of August 2026 (sarama 1.60.1), with the trigger of deploy/kubernetes/service and
three partitions. It sends ListOffsets to the leader of each partition, but any worker serves all of them.
"""

import socket
import ssl
import struct
from typing import Any

import scramp

from redbroker.base.errors import ErrorCode
from redbroker.cli.wiring import load_apis
from tests.support.worker import response_of

TRIGGER = {
    "consumerGroup": "billing",
    "topic": "orders",
    "offsetResetPolicy": "earliest",
    "tls": "enable",
    "sasl": "scram_sha512",
}
"""With other values, or with a `version`, KEDA sends other requests."""
API_VERSIONS = ("ApiVersions", 3, "00 07736172616d61 0876312e36302e31 00")
HANDSHAKE = ("SaslHandshake", 1, "000d534352414d2d5348412d353132")
ALL_TOPICS = ("Metadata", 5, "ffffffff 00")
TOPIC = ("Metadata", 5, "00000001 00066f7264657273 00")
ENDS = (
    "ListOffsets",
    1,
    "ffffffff 00000001 00066f7264657273 00000003"
    " 00000001ffffffffffffffff 00000002ffffffffffffffff 00000000ffffffffffffffff",
)
COORDINATOR = ("FindCoordinator", 1, "000762696c6c696e67 00")
COMMITS = ("OffsetFetch", 3, "000762696c6c696e67 00000001 00066f7264657273 00000003 00000000 00000001 00000002")


def lag(address: str, username: str, password: str, ca: str) -> int | str:
    """Return the lag as KEDA computes it, or the name of the first error."""
    host, _, port = address.rpartition(":")
    apis = {each.name: each for each in load_apis().values()}
    plain = socket.create_connection(("127.0.0.1", int(port)), 30)
    with (
        ssl.create_default_context(cadata=ca).wrap_socket(plain, server_hostname=host) as link,
        link.makefile("rb") as file,
    ):

        def ask(name: str, version: int, body: str) -> Any:
            frame = struct.pack(">hhih", apis[name].key, version, 1, 6) + b"sarama" + bytes.fromhex(body)
            link.sendall(len(frame).to_bytes(4, "big") + frame)
            return response_of(apis[name], version, file.read(int.from_bytes(file.read(4), "big"))[4:])

        def authenticate(text: str) -> str:
            response = ask("SaslAuthenticate", 0, f"{len(text):08x}{text.encode().hex()}")
            if response.error_code:
                raise PermissionError(response.error_message)
            return bytes(response.auth_bytes).decode()

        assert ask(*API_VERSIONS).error_code == ask(*HANDSHAKE).error_code == 0
        scram = scramp.ScramClient(["SCRAM-SHA-512"], username, password)
        scram.set_server_first(authenticate(scram.get_client_first()))
        scram.set_server_final(authenticate(scram.get_client_final()))
        cluster = ask(*ALL_TOPICS)
        [topic] = ask(*TOPIC).topics
        coordinator = ask(*COORDINATOR)
        if code := topic.error_code or coordinator.error_code:
            return ErrorCode(code).name
        used = {cluster.controller_id, coordinator.node_id, *(each.leader_id for each in topic.partitions)}
        assert used <= {each.node_id for each in cluster.brokers}
        ends, commits = (ask(*request).topics[0].partitions for request in (ENDS, COMMITS))
    assert not any(each.error_code for each in (*ends, *commits))
    return int(sum(each.offset for each in ends) - sum(max(each.committed_offset, 0) for each in commits))
