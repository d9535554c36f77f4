"""Talk to a hub's server with the keys that no service or person has: reload it, update its streams, check a join."""

import asyncio
import contextlib
import ssl
import subprocess
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any, Final

import msgspec
import nats
from nats.aio.client import Client

from holdfast.shared.failures import ExitCode, Failure
from holdfast.shared.keys import hub as layout
from holdfast.shared.keys.link import HubServer, JoinCredential
from holdfast.shared.protocol import ProtocolError, decode, permissions, subjects
from holdfast.shared.protocol.hosts import HostSummary
from holdfast.shared.runtime import public_key

_REPLY_TIMEOUT_S: Final = 20.0
_RETRY_S: Final = 0.5
_X509_NO_CHECK_TIME: Final = 0x200000  # X509_V_FLAG_NO_CHECK_TIME of OpenSSL
_MAX_CONNECTIONS: Final = 1 << 16
_STREAM_NOT_FOUND: Final = 10059
_CLUSTER_NOT_READY_CODES: Final = (10005, 10008)  # too few peers, and no leader
_SYSTEMD_DIRECTORY: Final = Path("/run/systemd/system")


class HubUnreachable(Failure):
    """No server of the hub accepts a connection, or its cluster has no leader."""

    def __init__(self, message: str) -> None:
        super().__init__(ExitCode.UNREACHABLE, message)


@contextlib.asynccontextmanager
async def _connect(servers: Iterable[HubServer], tls: ssl.SSLContext, seed: bytes) -> AsyncIterator[Client]:
    """Connect to the first server that responds. Raises Failure."""
    problems = []
    for server in servers:
        client, errors = Client(), list[Exception]()

        async def record(error: Exception, errors: list[Exception] = errors) -> None:
            errors.append(error)

        try:
            await client.connect(
                f"tls://{server.address()}",
                nkeys_seed_str=seed.decode(),
                inbox_prefix=permissions.inbox_prefix(public_key(seed)),
                tls=tls,
                allow_reconnect=False,
                max_reconnect_attempts=1,
                reconnect_time_wait=0,
                connect_timeout=int(_REPLY_TIMEOUT_S),
                error_cb=record,
            )
        except (OSError, nats.errors.Error) as error:
            problems.append(_describe_connect_error(server, errors[0] if errors else error))
            continue
        try:
            yield client
        except nats.errors.Error as error:
            raise HubUnreachable(f"the hub at {server.address()} did not respond: {error}") from error
        finally:
            await client.close()
        return
    raise HubUnreachable("; ".join(problems))


def _describe_connect_error(server: HubServer, error: Exception) -> str:
    """Return why a server is unreachable. Raises Failure if another server or a retry cannot help."""
    if isinstance(error, ssl.SSLCertVerificationError):
        advice = "check this machine's clock; if it is right, renew the certificate with `holdfast hub init` on the hub"
        raise Failure(
            ExitCode.UNTRUSTED, f"the hub at {server.address()} is not trusted: {error.verify_message}; {advice}"
        )
    if "authorization violation" in str(error).lower():
        advice = "it was revoked or replaced; get the current one with `holdfast hub add`"
        raise Failure(ExitCode.DENIED, f"the hub at {server.address()} does not accept this credential: {advice}")
    return f"cannot connect to the hub at {server.address()}: {str(error) or 'timed out'}"


async def apply_configuration(hub: layout.Hub, ca: str, *, forget: str = "", wait_s: float = 0.0) -> None:
    """Reload this member's server, and make the streams match. `forget`: a host whose summaries are to be deleted.

    The streams are updated after the reload, so that a revoked host is disconnected in any case. Raises Failure.
    """
    member, deadline = (hub.servers[hub.member],), asyncio.get_running_loop().time() + wait_s
    tls = ssl.create_default_context(cadata=ca)
    tls.verify_flags |= _X509_NO_CHECK_TIME  # the reload may be the one that replaces an expired certificate
    while True:
        try:
            async with _connect(member, tls, hub.derive_seed(layout.SYSTEM_ACCOUNT)) as client:
                await _reload(client, hub)
            for account, config in layout.build_stream_configs(hub).items():
                async with _connect(member, tls, hub.derive_seed(account)) as client:
                    if await _call(client, f"$JS.API.STREAM.UPDATE.{config['name']}", config) is None:
                        await _call(client, f"$JS.API.STREAM.CREATE.{config['name']}", config)
                    if forget and account == layout.SUMMARIES_ACCOUNT:
                        await _call(
                            client, f"$JS.API.STREAM.PURGE.{config['name']}", {"filter": subjects.summary(forget)}
                        )
        except HubUnreachable:
            if asyncio.get_running_loop().time() >= deadline:
                raise
            await asyncio.sleep(_RETRY_S)
        else:
            return


async def _reload(client: Client, hub: layout.Hub) -> None:
    """Reload the server, and disconnect the hosts whose key is no longer valid. A reload does that only for clients."""
    server = f"$SYS.REQ.SERVER.{client._server_info['server_id']}"  # noqa: SLF001 - nats-py does not expose it
    for _ in range(2):  # the imports of a new account work only after a second reload
        await _call(client, f"{server}.RELOAD")
    valid = {public_key(hub.derive_seed("link", host)) for host in hub.active_hosts}
    query = {"acc": layout.HOSTS_ACCOUNT, "auth": True, "limit": _MAX_CONNECTIONS}
    for connection in (await _call(client, f"{server}.CONNZ", query) or {})["data"]["connections"]:
        if connection.get("authorized_user") not in valid:
            await _call(client, f"{server}.KICK", {"cid": connection["cid"]})


async def _call(client: Client, subject: str, request: dict[str, Any] | None = None) -> dict[str, Any] | None:
    """Send a request to the server's own API. Return None if its stream does not exist. Raises Failure."""
    reply = await client.request(subject, msgspec.json.encode(request) if request else b"", timeout=_REPLY_TIMEOUT_S)
    result: dict[str, Any] = msgspec.json.decode(reply.data)
    error = result.get("error")
    if error is not None and error.get("err_code") in _CLUSTER_NOT_READY_CODES:
        raise HubUnreachable(f"the hub's cluster is not ready ({error['description']}); start its other servers")
    if error is not None and error.get("err_code") != _STREAM_NOT_FOUND:
        raise Failure(ExitCode.FAILED, f"the hub has refused the change: {error['description']}")
    return result if error is None else None


async def read_last_summary(credential: JoinCredential) -> HostSummary | None:
    """Check a credential against its hub, and return the last summary under its host name. Raises Failure."""
    async with _connect(
        credential.servers, ssl.create_default_context(cadata=credential.ca), credential.check_seed.encode()
    ) as client:
        reply = await client.request(layout.last_summary_subject(credential.host), timeout=_REPLY_TIMEOUT_S)
    try:
        summary: HostSummary = decode(reply.data, HostSummary)
    except ProtocolError:  # a status without a payload: there is none
        return None
    return summary


def run_systemctl(*arguments: str) -> bool:
    """Run systemctl on the package's units. Return False if there is no systemd or no such unit. Raises Failure."""
    if not _SYSTEMD_DIRECTORY.exists() or _systemctl("cat", arguments[-1]).returncode != 0:
        return False
    if (completed := _systemctl(*arguments)).returncode != 0:
        raise Failure(ExitCode.FAILED, f"`systemctl {' '.join(arguments)}` has failed: {completed.stderr.strip()}")
    return True


def _systemctl(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(("systemctl", *arguments), capture_output=True, text=True, check=False)  # noqa: S603, S607
