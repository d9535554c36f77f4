"""Checks of an installed package that apply to both formats, and to every version of systemd."""

import json
from pathlib import Path
from typing import Final

from holdfast.shared.protocol.fabric import Mode

from . import debian
from .guest import Guest
from .recovery.bed import RecoveryBed
from .recovery.model import PORTS, Fault

SETTINGS: Final = "/etc/holdfast/holdfast.conf"
PYTHON: Final = "/usr/lib/holdfast/bin/python"
_KEYS: Final = "/etc/holdfast/keys"
_HUB: Final = "/etc/holdfast/hub"
# Answers every query for an IPv4 address with 127.0.0.1.
_NAME_SERVER: Final = r"""
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
while True:
    query, client = server.recvfrom(512)
    question = query[12 : query.index(0, 12) + 5]
    answers = [bytes.fromhex("c00c 0001 0001 00000000 0004 7f000001")] * question.endswith(b"\0\1\0\1")
    header = query[:2] + bytes.fromhex(f"8180 0001 000{len(answers)} 0000 0000")
    server.sendto(header + question + b"".join(answers), client)
"""
_WEB_UI_PAGE: Final = Path(__file__).parents[2] / "docs/reference/web-ui.md"
# Reads the web UI's stream until it has the row of a host. Only the overview has such rows.
_AWAIT_OVERVIEW: Final = """
import base64, http.client, sys
connection = http.client.HTTPConnection("127.0.0.1", 9480)
credentials = base64.b64encode(b"a:" + sys.argv[1].encode())
connection.request("GET", "/events", headers={"Authorization": b"Basic " + credentials})
sys.exit(not any(b"summary//" in line for line in connection.getresponse()))
"""
SLOW_S: Final = 600.0


def run_slow(guest: Guest, command: str) -> str:
    """Run a command that must succeed, and may take minutes."""
    code, output = guest.start(command).wait(SLOW_S)
    assert code == 0, f"{command}: {output}\n{journal(guest)}"
    return output.strip()


def journal(guest: Guest) -> str:
    return guest.start("journalctl -n 60 -u 'holdfast*' --no-pager").wait()[1]  # it fails before the first start


def show(guest: Guest, unit: str, name: str) -> str:
    """Return a property of a unit."""
    return guest.run(f"systemctl show --property {name} --value {unit}")


def start_protecting(guest: Guest, *, overrides_drives: bool = True) -> None:
    """Start the services in mode protect, with heartbeat timeouts that an emulated CPU can meet."""
    guest.run(f"printf 'HOLDFAST_ALLOWED_S=40\\nHOLDFAST_OWNER_S=40\\n' >> {SETTINGS}")
    debian.start(guest, Mode.PROTECT, overrides_drives=overrides_drives)
    run_slow(guest, "systemctl enable --now holdfast.target")


def check_protected_recovery(bed: RecoveryBed) -> None:
    """Three cards in use survive DPC. Linux alone loses the slow one."""
    guest = bed.guest

    def are_all_slots_protected() -> bool:
        checks = map(json.loads, guest.run("holdfast doctor --json 2>/dev/null || true").splitlines())
        return {f"port {port}" for port in PORTS} <= {c["name"] for c in checks if c["says"].startswith("protected")}

    guest.eventually(lambda: not guest.pciehp_ports(), "the unbinding of pciehp")
    guest.eventually(are_all_slots_protected, "the protection of the slots")
    outcomes = bed.run_fault(Fault.DPC)
    assert [(outcome.intact, outcome.recovery) for outcome in outcomes.values()] == [(True, "successful")] * 3, outcomes
    assert "containment.entered" in guest.run(f"holdfast history {PORTS[-1]} --json")


def check_only_needed_services_run(guest: Guest) -> None:
    """In mode protect, aer and dpc neither run nor fail."""
    states = {name: show(guest, f"holdfast@{name}", "ActiveState") for name in ("hotplug", "aer", "dpc")}
    assert states == {"hotplug": "active", "aer": "inactive", "dpc": "inactive"}, journal(guest)


def check_keys_are_secret(guest: Guest) -> None:
    """The services have copies of their keys. An unprivileged user can read neither those nor the originals."""
    variable = f"grep -z ^HOLDFAST_NATS_CREDENTIAL= /proc/{show(guest, 'holdfast@coordinator', 'MainPID')}/environ"
    key = Path(guest.run(variable).strip("\0").partition("=")[2])
    server_key = str(key.with_name("server-key.pem")).replace("holdfast@coordinator", "holdfast-nats")
    for file in (key, server_key, f"{_KEYS}/operator.nk"):
        guest.run(f"test -s {file}")
        code, output = guest.start(f"setpriv --reuid=nobody --regid=nogroup --clear-groups cat {file}").wait()
        assert (code, "Permission denied" in output) == (1, True), file
    for unit in ("holdfast-nats", "holdfast@coordinator"):
        assert guest.run(f"stat -c %u /proc/{show(guest, unit, 'MainPID')}") != "0"


def check_timer(guest: Guest) -> None:
    """The timer writes the metrics of `holdfast check`, readable for node_exporter."""
    metrics = "/var/lib/prometheus/node-exporter/holdfast.prom"
    guest.run("systemctl enable --now holdfast-check.timer")
    # On a busy emulated CPU a check can miss its own time limits. The timer then repeats it.
    succeeded = "journalctl -u holdfast-check.service | grep -q 'systemd.*Finished'"
    run_slow(guest, f'timeout 500 sh -c "until {succeeded}; do sleep 10; done"')
    guest.run("systemctl stop holdfast-check.timer holdfast-check.service")
    assert "holdfast_pcie_health{" in guest.run(f"setpriv --reuid=nobody cat {metrics}")


def check_web_ui(guest: Guest) -> None:
    """The web UI finds its key and its password."""
    run_slow(guest, "systemctl start holdfast-page")
    guest.eventually(lambda: " 401 " in _get(guest, 9480, "/"), "the request for a password")
    guest.run("systemctl stop holdfast-page")


def check_hub(guest: Guest) -> None:
    """The commands of the manual set up an unprivileged hub.

    The host finds it through DNS, and needs no restart of it.
    """
    name_server = guest.start(f'exec {PYTHON} -I -S -c "$PROGRAM"', PROGRAM=_NAME_SERVER)
    guest.run("rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 > /etc/resolv.conf; chmod 644 /etc/resolv.conf")
    run_slow(guest, "holdfast hub init hub.example.com")
    pid = show(guest, "holdfast-hub", "MainPID")
    assert (guest.run(f"stat -c %a {_HUB}"), guest.run(f"stat -c %u /proc/{pid}") != "0") == ("700", True)

    guest.run("chmod 750 /etc/holdfast")  # as a hardening role does
    join = 'holdfast hub add "$(hostname)" | holdfast join --json -'
    assert '"changed":true' in run_slow(guest, join)
    assert '"changed":false' in run_slow(guest, join)
    on_hub = f". {_HUB}/operator.env; holdfast"
    guest.eventually(lambda: '"mode":"protect"' in run_slow(guest, f"{on_hub} hosts --json || true"), "the summary")
    assert PORTS[0] in run_slow(guest, f'{on_hub} status --host "$(hostname)"')
    assert show(guest, "holdfast-hub", "MainPID") == pid
    _check_web_ui_of_hub(guest)
    guest.run(f"kill {name_server.pid}")


def _check_web_ui_of_hub(guest: Guest) -> None:
    """With the drop-in of the manual, the unit shows the hub's hosts to a user with the hub's password."""
    drop_in, directory = _WEB_UI_PAGE.read_text().split("```ini\n")[1].partition("```")[0], "/run/systemd/system"
    write = f'mkdir {directory}/holdfast-page.service.d; echo "$TEXT" > {directory}/holdfast-page.service.d/hub.conf'
    assert guest.start(write, TEXT=drop_in).wait()[0] == 0
    run_slow(
        guest, "systemctl add-wants holdfast-hub holdfast-page; systemctl daemon-reload; systemctl start holdfast-page"
    )
    program = f'timeout 300 {PYTHON} -I -c "$PROGRAM" "$(cat {_HUB}/page.password)"'
    code, output = guest.start(program, PROGRAM=_AWAIT_OVERVIEW).wait(SLOW_S)
    assert code == 0, f"{output}\n{journal(guest)}"
    run_slow(guest, f"systemctl stop holdfast-page; rm -r {directory}/holdfast-page.service.d; systemctl daemon-reload")


def check_removed(guest: Guest) -> None:
    """Nothing runs, is enabled or is left in /usr, and pciehp has its slots back. Keys and history are kept."""
    assert guest.run("pgrep -af '[/]usr/lib/holdfast' || true") == ""
    assert guest.pciehp_ports() == set(PORTS)
    assert guest.run("find /etc/systemd /usr/lib/systemd /usr/bin /usr/libexec -name 'holdfast*'") == ""
    assert guest.run("ls -A /usr/lib/holdfast") == ""
    guest.run(f"test -s {_KEYS}/operator.nk && test -d /var/lib/private/holdfast-nats/jetstream")


def _get(guest: Guest, port: int, path: str) -> str:
    """Return the response to an HTTP request in the guest, or the error."""
    request = f"GET {path} HTTP/1.0\\r\\nHost: 127.0.0.1:{port}\\r\\n\\r\\n"
    return guest.start(f"bash -c 'exec 3<>/dev/tcp/127.0.0.1/{port} && printf \"{request}\" >&3 && cat <&3'").wait()[1]
