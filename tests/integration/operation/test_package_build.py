"""The build of the packages stops, and says why, if a program is missing or a file is not the right one."""

import hashlib
import shutil
import subprocess
import sys

import pytest

from deploy.packages import interpreter, nats_server, pins
from deploy.packages.component import MACHINES, BuildError
from tests.docs.blocks import ROOT
from tests.rhel import write_nats_archive

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]
PROGRAMS = ("dpkg-deb", "micromamba", "rpmbuild", "x86_64-linux-gnu-strip")
WRONG_CHECKSUM = "0" * 64


@pytest.fixture(autouse=True)
def own_cache(monkeypatch, tmp_path):
    for module in (interpreter, nats_server):
        monkeypatch.setattr(module, "CACHE", tmp_path / "cache")


@pytest.mark.parametrize("missing", PROGRAMS)
def test_a_missing_program_is_named(tmp_path, missing):
    for program in set(PROGRAMS) - {missing}:
        (tmp_path / program).symlink_to(shutil.which(program))
    command = (sys.executable, "-m", "deploy.packages.build", "--architecture=amd64", f"--output={tmp_path}/dist")
    environment = {"PATH": str(tmp_path)}
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    (line,) = result.stderr.splitlines()
    assert (result.returncode, line.startswith(f"The build needs {missing}. ")) == (1, True)


@pytest.mark.parametrize("is_cached", [False, True])
def test_a_wrong_checksum_of_a_conda_package_stops_the_build(tmp_path, is_cached):
    pin = pins.read("amd64")["libzlib"]
    if is_cached:
        interpreter._fetch(tmp_path / "earlier", "amd64", {"libzlib": pin})
    with pytest.raises(BuildError, match=r"(?s)SHA256 doesn.t match.*libzlib.*Cannot fetch Python"):
        interpreter.install(tmp_path / "root", "amd64", {"libzlib": pin | {"sha256": WRONG_CHECKSUM}}, tmp_path)
    assert not (tmp_path / "root").exists()


def test_a_wrong_checksum_of_debians_package_stops_the_build(tmp_path):
    pin = {"urls": pins.read("amd64")["nats-server"]["urls"][:1], "sha256": WRONG_CHECKSUM}
    with pytest.raises(BuildError, match=r"(?s)Hash Sum mismatch.*Cannot fetch nats-server"):
        nats_server.fetch_from_debian(pin, tmp_path)
    assert not (tmp_path / "nats-server").exists()


def test_the_second_address_replaces_a_deleted_file_and_a_damaged_copy(tmp_path):
    (tmp_path / "kept").write_bytes(b"package")
    urls = [f"copy:{tmp_path}/{name}" for name in ("deleted", "kept")]
    pin = {"urls": urls, "sha256": hashlib.sha256(b"package").hexdigest()}
    nats_server._download(pin).write_bytes(b"damaged")
    assert nats_server._download(pin).read_bytes() == b"package"


def test_both_architectures_have_the_same_versions():
    def list_versions(architecture):
        files = (pin["urls"][0].rpartition("/")[2] for pin in pins.read(architecture).values())
        return [file.rpartition("_" if file.endswith(".deb") else "-")[0] for file in files]

    first, second = map(list_versions, MACHINES)
    assert first == second != []


def test_a_release_of_the_nats_project_fits_rhel_8(tmp_path):
    server = nats_server.unpack_release(write_nats_archive(tmp_path), "amd64", tmp_path)
    (component,) = server.components
    assert (server.glibc_minor, component.version, len(component.licenses)) == (28, "2.15.1", 1)
    assert subprocess.check_output((server.program, "--version"), text=True).startswith("nats-server: v2.")


@pytest.mark.parametrize("name", ["nats-server-v2.15.1-linux-arm64", "nats-server-v2.9.25-linux-amd64", "other"])
def test_an_archive_of_another_architecture_or_an_old_release_is_refused(tmp_path, name):
    with pytest.raises(BuildError, match=r"no suitable nats-server.*linux-amd64\.tar\.gz, 2\.15 or later"):
        nats_server.unpack_release(write_nats_archive(tmp_path, name), "amd64", tmp_path)


@pytest.mark.parametrize("size", [None, 0, 100_000], ids=["missing", "empty", "truncated"])
def test_an_unreadable_archive_is_refused(tmp_path, size):
    file = tmp_path / "download.tar.gz"
    if size is not None:
        file.write_bytes(write_nats_archive(tmp_path).read_bytes()[:size])
    with pytest.raises(BuildError, match=r"Cannot unpack .*download\.tar\.gz"):
        nats_server.unpack_release(file, "amd64", tmp_path)
