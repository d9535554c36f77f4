"""A machine that boots the disk of a joined host is told apart by what its firmware and its kernel report."""

import sys

import msgspec
import pytest

from holdfast.shared.keys.identity import Machine, find_difference
from holdfast.shared.keys.link import HubLink

from .guest import boot_guest

pytestmark = pytest.mark.timeout(900)
A, B = "4c4c4544-0042-3510-8052-b4c04f4e3532", "4c4c4544-0042-3510-8052-b4c04f4e3533"
READ = """
import msgspec, pathlib
from holdfast.shared.keys.identity import read_machine
print(msgspec.json.encode(read_machine(pathlib.Path("/etc/holdfast/keys"))).decode())
"""


def test_a_clone_differs_in_its_uuid_or_else_in_its_network_cards(kernel, tmp_path_factory):
    def boot(uuid, address):
        devices = (f"-uuid {uuid}", f"e1000e,mac={address},romfile=")
        with boot_guest(kernel, tmp_path_factory.mktemp("guest"), devices) as guest:
            return msgspec.json.decode(guest.run(f'{sys.executable} -c "$READ"', READ=READ), type=Machine)

    original = boot(A, "3c:ec:ef:00:00:01")
    link = HubLink(credential=None, ca_file="", machine=original.id, hardware=original.hardware)
    assert find_difference(link, boot(A, "3c:ec:ef:00:00:01")) == ""
    assert "DMI UUID" in find_difference(link, boot(B, "3c:ec:ef:00:00:02"))
    assert "network cards" in find_difference(link, boot(A, "3c:ec:ef:00:00:02"))
