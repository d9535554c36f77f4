"""Which machine may use a link to a hub. Each machine is a tree of the files that its kernel would show."""

import msgspec
import pytest

from holdfast.shared.keys import identity
from holdfast.shared.keys.link import HubLink, fingerprint

A, B = "4c4c4544-0042-3510-8052-b4c04f4e3532", "4c4c4544-0042-3510-8052-b4c04f4e3533"
PLACEHOLDER, UNLISTED_PLACEHOLDER = "03000200-0400-0500-0006-000700080009", "12345678-1234-5678-90ab-cddeefaabbcc"
X, Y, Z, BMC = "3c:ec:ef:00:00:01", "3c:ec:ef:00:00:02", "3c:ec:ef:00:00:03", "be:3a:f2:b6:05:9f"
USB, VIRTUAL = "b0:3a:f2:b6:05:9f", "00:11:22:33:44:55"
PORT_1, PORT_1_LATER, PORT_2 = (
    f"{start}:fe:80:00:00:00:00:00:00:0c:42:a1:03:00:16:05:{end}"
    for start, end in (("00:00:10:87", "4c"), ("80:00:02:08", "4c"), ("00:00:10:87", "5d"))
)


@pytest.fixture
def boot(tmp_path_factory, monkeypatch):
    keys = tmp_path_factory.mktemp("keys")

    def read(uuid, *addresses, is_bonded=False):
        monkeypatch.setattr(identity, "ROOT", root := tmp_path_factory.mktemp("root"))
        files = {"etc/machine-id": "0123"} | ({"sys/class/dmi/id/product_uuid": uuid} if uuid else {})
        for number, address in enumerate(addresses):
            card = {"device/uevent": "", "addr_assign_type": "0", "address": address}
            device = root / f"sys/class/net/eth{number}/device"
            device.mkdir(parents=True)
            (device / "subsystem").symlink_to(root / "sys/bus" / ("usb" if address == USB else "pci"))
            if address == VIRTUAL:
                (device / "physfn").mkdir()
            if is_bonded:
                card |= {"addr_assign_type": "3", "address": Z, "bonding_slave/perm_hwaddr": address}
            files |= {f"sys/class/net/eth{number}/{name}": text for name, text in card.items()}
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(f"{text}\n")
        return identity.read_machine(keys)

    return read


@pytest.mark.parametrize(
    ("joined", "current", "difference"),
    [
        ((A, X), (A, X), ""),
        ((A, X, Y), (A, X, Z), ""),  # a network card was replaced
        ((A, X), (A,), ""),  # its driver is not loaded yet
        (("", X), ("", X), ""),
        ((A, X), (B, Y), "DMI UUID"),
        ((A, X), (B, X), "DMI UUID"),  # the mainboard was replaced
        ((A,), ("",), "DMI UUID"),
        (("", X, BMC), ("", Y, BMC), "network cards"),
        ((PLACEHOLDER, X), (PLACEHOLDER, Y), "network cards"),
        ((PLACEHOLDER, X), (PLACEHOLDER,), "network cards"),
        ((UNLISTED_PLACEHOLDER, X), (UNLISTED_PLACEHOLDER, Y), "network cards"),
        ((PLACEHOLDER, X, USB), (PLACEHOLDER, Y, USB), "network cards"),
        ((PLACEHOLDER, X, VIRTUAL), (PLACEHOLDER, Y, VIRTUAL), "network cards"),
        ((PLACEHOLDER, X, USB), (PLACEHOLDER, X), ""),
        ((A, PORT_1), (A, PORT_1_LATER), ""),
        (("", PORT_1), ("", PORT_1_LATER), ""),
        (("", PORT_1), ("", PORT_2), "network cards"),
    ],
)
def test_a_link_is_valid_only_on_the_hardware_that_has_joined(boot, joined, current, difference):
    machine = boot(*joined)
    link = HubLink(credential=None, ca_file="", machine=machine.id, hardware=machine.hardware)
    found = identity.find_difference(link, boot(*current))
    assert (difference in found, bool(found)) == (True, bool(difference))


@pytest.mark.parametrize("uuid", [A, PLACEHOLDER])
@pytest.mark.parametrize(
    ("joined", "current", "is_same"),
    [
        ((X, USB), (X, USB), True),
        ((USB,), (USB,), True),
        ((USB,), (USB, X), True),
        ((PORT_1,), (PORT_1,), True),
        ((PORT_1, USB), (PORT_1_LATER, USB), True),
        ((X, USB), (Y, USB), False),
        ((PORT_1, USB), (PORT_2, USB), False),
    ],
)
def test_a_link_of_release_0_5_0_has_whole_addresses_of_all_interfaces(boot, uuid, joined, current, is_same):
    machine = boot(uuid, *current)
    recorded = tuple(sorted(fingerprint(f"holdfast{address}".encode()) for address in joined))
    hardware = msgspec.structs.replace(machine.hardware, addresses=recorded)
    link = HubLink(credential=None, ca_file="", machine=machine.id, hardware=hardware)
    assert (identity.find_difference(link, machine) == "") == is_same


def test_a_bond_does_not_change_the_identity(boot):
    assert boot("", X, Y) == boot("", X, Y, is_bonded=True)


@pytest.mark.parametrize("uuid", ["", PLACEHOLDER, "00020003-0004-0005-0006-000700080009", "f" * 32, "0" * 32])
def test_a_placeholder_identifies_nothing(boot, uuid):
    assert boot(uuid).hardware.uuid == ""
