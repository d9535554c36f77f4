"""The link of a host's own NATS server to a hub: the credential, and the server options that follow from it. No I/O."""

import hashlib
from typing import Any, Final

import msgspec

from holdfast.shared.protocol import permissions, subjects
from holdfast.shared.protocol.routes import SUBJECTS_WITH_SENDER

from .formats import FORMAT

LEAF_PORT_OFFSET: Final = 1  # from the port for clients
_FINGERPRINT_CHARS: Final = 16
_BUCKET_STREAM_NAME: Final = f"KV_{subjects.KV_BUCKET_NAME}"
# The only parts of a host's JetStream API that a hub can reach. A JetStream domain would expose all of it.
RECORD_READ_API: Final = (f"STREAM.INFO.{_BUCKET_STREAM_NAME}", f"STREAM.MSG.GET.{_BUCKET_STREAM_NAME}")
SOURCE_API: Final = "CONSUMER.>"
PING_SUBJECT: Final = "$SRV.PING.*"
LOG_LEVEL_SUBJECT: Final = subjects.log_level("*", "*")


class HubServer(msgspec.Struct, frozen=True):
    """One server of a hub: its DNS name or address, and its port for clients."""

    name: str
    port: int

    def address(self, port_offset: int = 0) -> str:
        """Return NAME:PORT, for the port for clients or one after it."""
        return f"{f'[{self.name}]' if ':' in self.name else self.name}:{self.port + port_offset}"


class JoinCredential(msgspec.Struct, frozen=True, kw_only=True):
    """All that one host needs to join a hub, as `holdfast hub add` prints it.

    `link_seed` is for the leaf node connection. `check_seed` can only read and send this host's summary.
    """

    host: str
    servers: tuple[HubServer, ...]
    ca: str
    link_seed: str
    check_seed: str
    format: int = FORMAT


class Hardware(msgspec.Struct, frozen=True, kw_only=True):
    """Where a link is valid: fingerprints of the DMI UUID and of any MAC addresses, and the key directory."""

    uuid: str
    addresses: tuple[str, ...]
    directory: str

    @property
    def digest(self) -> str:
        """The value by which a hub tells two machines with the same keys apart."""
        return fingerprint(msgspec.json.encode(self))


class HubLink(msgspec.Struct, frozen=True, kw_only=True):
    """A credential on the machine that has joined with it. `ca_file` has the hub's CA, where the server can read it.

    `machine` is a fingerprint of the machine ID. `hardware` is None if the release that has joined did not record it.
    """

    credential: JoinCredential
    ca_file: str
    machine: str
    hardware: Hardware | None = None
    directory: str = ""  # where the keys are now, if they were moved; the hub knows `hardware`, so that must not change
    format: int = FORMAT

    @property
    def server_options(self) -> dict[str, Any]:
        """The options of the host's server.

        A hub disconnects a leaf node when another arrives under its server name, so no other host may know that name.
        """
        remote = {
            "urls": [f"tls://{server.address(LEAF_PORT_OFFSET)}" for server in self.credential.servers],
            "nkey": self.credential.link_seed,
            "account": permissions.SERVICES_ACCOUNT,
            "tls": {"ca_file": self.ca_file},
            # The hub sends each of them twice, and this host takes the copy whose subject names the sender.
            "deny_imports": sorted(SUBJECTS_WITH_SENDER),
        }
        name = f"holdfast-{self.credential.host}-{fingerprint(self.credential.link_seed.encode())}"
        return {"server_name": name, "leafnodes": {"remotes": [remote]}}

    @property
    def mappings(self) -> dict[str, str]:
        """The subjects that name this host on the hub, each with its meaning on the host."""
        host = self.credential.host
        return {
            **{f"{subjects.jetstream_api(host)}.{api}": f"$JS.API.{api}" for api in (*RECORD_READ_API, SOURCE_API)},
            subjects.relayed(host, PING_SUBJECT): PING_SUBJECT.replace("*", "$1"),
            subjects.relayed(host, LOG_LEVEL_SUBJECT): subjects.log_level("$1", "$2"),
        }


def fingerprint(content: bytes) -> str:
    """Return a short digest. That of a host's ca.pem identifies its installation."""
    return hashlib.sha256(content).hexdigest()[:_FINGERPRINT_CHARS]
