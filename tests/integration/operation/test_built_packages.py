"""The packages as `make packages` builds them. Nothing is installed; tests/guest does that."""

import platform
import re
import subprocess
from typing import Final

import pytest

from deploy.packages.wheels import PYTHONS
from holdfast import __version__
from tests.docs.blocks import ROOT
from tests.guest import debian
from tests.guest.packages import Suite, UnavailableError

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]
MACHINES: Final = {"amd64": ("x86_64", "X86-64"), "arm64": ("aarch64", "AArch64")}
RHEL_8_GLIBC: Final = 28
# The features of rpm 4.14 that a package may require.
RPM_4_14: Final = {"CompressedFileNames", "FileDigests", "PayloadFilesHavePrefix", "PayloadIsXz", "RichDependencies"}


def run(*command):
    result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert result.returncode == 0, result.stdout
    return result.stdout


@pytest.fixture(scope="module", params=["amd64", pytest.param("arm64", marks=pytest.mark.campaign)])
def architecture(request):
    return request.param


@pytest.fixture(scope="module")
def packages(architecture):
    return {package.suffix: package for package in debian.build_once(architecture, "deb", "rpm")}


@pytest.fixture(scope="module")
def root(packages, tmp_path_factory):
    root = tmp_path_factory.mktemp("package") / "root"
    run("dpkg-deb", "--extract", packages[".deb"], root)
    return root


@pytest.fixture
def run_in_package(root, architecture):
    """A function that runs a shell command in a private mount namespace, whose /usr has the package's files."""
    if MACHINES[architecture][0] != platform.machine():
        pytest.skip(f"this machine cannot run programs for {architecture}")
    mount = f"mount -t overlay -o lowerdir={root}/usr:/usr overlay /usr"
    return lambda command: run("unshare", "--map-root-user", "--mount", "sh", "-c", f"{mount} && {command}")


def test_runbooks_are_where_the_alerts_link_to(root):
    (path,) = set(
        re.findall(r"runbook_url: file:///(.*)#", (root / "usr/share/holdfast/prometheus/alerts.yml").read_text())
    )
    assert (root / path).read_text() == (ROOT / "docs/alerts.md").read_text()


def test_the_programs_of_the_units_are_where_selinux_labels_them_as_programs(root):
    units = "".join(file.read_text() for file in (root / "usr/lib/systemd/system").rglob("*") if file.is_file())
    programs = {(root / path).resolve() for path in re.findall(r"/(usr/lib/holdfast/bin/[\w-]+)", units)}
    assert {file.name for file in programs} >= {"nats-server", "python", "start-service", "pin-host-name"}
    assert {file.parent for file in programs if file.is_file()} == {root / "usr/libexec/holdfast"}


def test_lintian_reports_no_error(packages):
    test_build_only = "uses-no-compression-for-control-tarball,uses-no-compression-for-data-tarball"
    report = run("lintian", "--fail-on=error", f"--suppress-tags={test_build_only}", packages[".deb"])
    assert not re.search("(?m)^E: ", report)


def test_rpmlint_reports_no_error(packages):
    assert " 0 errors" in run("rpmlint", "--rpmlintrc", ROOT / "deploy/rpm/holdfast.rpmlintrc", packages[".rpm"])


def test_the_rpm_needs_no_feature_that_rhel_8_lacks(packages, architecture):
    assert set(re.findall(r"rpmlib\((\w+)\)", run("rpm", "-qp", "--requires", packages[".rpm"]))) <= RPM_4_14
    assert run("rpm", "-qp", "--queryformat=%{ARCH}", packages[".rpm"]) == MACHINES[architecture][0]


def test_the_binaries_fit_the_architecture_every_python_and_the_oldest_glibc(root, architecture):
    machine, elf_machine = MACHINES[architecture]
    libraries = root / "usr/lib/holdfast/lib/python3.11"
    headers = run(
        "readelf", "-h", "--version-info", root / "usr/lib/holdfast/bin/nats-server", *libraries.rglob("*.so")
    )
    assert set(re.findall(r"Machine:.* (\S+)\n", headers)) == {elf_machine}
    assert max(map(int, re.findall(r"GLIBC_2\.(\d+)", headers))) <= RHEL_8_GLIBC
    modules = [
        {file.name.partition(".")[0] for file in libraries.rglob(f"*.cpython-{python.replace('.', '')}-{machine}-*.so")}
        for python in PYTHONS
    ]
    assert modules[0] >= {"_core", "loop"}
    assert modules == [modules[0]] * len(PYTHONS)


def test_both_formats_have_the_monitoring_files_and_recommend_kmod(packages):
    deb = run("dpkg-deb", "--contents", packages[".deb"]) + run("dpkg-deb", "--field", packages[".deb"], "Recommends")
    rpm = run("rpm", "-qpl", packages[".rpm"]) + run("rpm", "-qp", "--recommends", packages[".rpm"])
    for name in ("holdfast/prometheus/alerts.yml", "holdfast/grafana/holdfast.json", "holdfast-check.timer", "\nkmod"):
        assert (f"{name}\n" in deb, f"{name}\n" in rpm) == (True, True), name


def test_the_command_runs_with_the_packaged_libraries(run_in_package):
    assert __version__ in run_in_package("/usr/bin/holdfast --version")
    program = "from holdfast.shared.base.requirements import *; import nacl.signing, uvloop, zstandard; "
    program += "print(describe_unmet_requirements(), uvloop.__file__)"
    assert run_in_package(f"/usr/lib/holdfast/bin/python -P -c '{program}'").startswith("None /usr/lib/holdfast/")


def test_systemd_247_loads_the_units_without_a_warning(root, run_in_package):
    try:
        systemd = Suite("bullseye").unpack("systemd")
    except UnavailableError as missing:
        pytest.skip(str(missing))
    units = root / "usr/lib/systemd/system"
    names = [file.name for file in units.iterdir() if file.is_file() and "@" not in file.name]
    names += re.findall(r"holdfast@\w+\.service", (units / "holdfast.target").read_text())
    analyze = (
        f"LD_LIBRARY_PATH={systemd}/lib/systemd SYSTEMD_UNIT_PATH={units}:{systemd}/lib/systemd/system "
        f"{systemd}/usr/bin/systemd-analyze"
    )
    assert run_in_package(f"{analyze} --version").startswith("systemd 247 ")
    assert run_in_package(f"cd / && {analyze} verify --man=no {' '.join(names)}") == ""
