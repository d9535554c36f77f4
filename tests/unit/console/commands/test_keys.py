"""`holdfast keys`: the files that it writes and keeps, and the input that it refuses."""

import codecs
import datetime as dt
import ipaddress
import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from cryptography import x509

from holdfast.services.console.app import app
from holdfast.services.console.commands import keys as commands
from holdfast.services.console.commands.hub.join import leave
from holdfast.shared.base.errors import ExitCode, Failure
from holdfast.shared.keys import certificates, store
from holdfast.shared.keys.certificates import CertificateWithKey, create_ca
from holdfast.shared.keys.users import list_key_names, render_users_config
from holdfast.shared.protocol.routes import SERVICE_USERS
from holdfast.shared.runtime import new_seed, public_key
from tests.own_ca import issue_certificate

SEED_NAMES = {f"{user}-lab" for user in SERVICE_USERS} | {
    "hotplug",
    "aer",
    "dpc",
    "coordinator",
    "operator",
    "viewer",
    "monitor",
    "admin",
}
PEM_FILES = {"ca.pem", "ca-key.pem", "server.pem", "server-key.pem"}
NOW = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)


@pytest.fixture
def keys(tmp_path: Path) -> Path:
    return tmp_path / "keys"


@pytest.fixture(scope="module")
def issued(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return issue_certificate(tmp_path_factory.mktemp("ca") / "issued")


def run(*arguments: str | Path) -> Result:
    return CliRunner().invoke(app, ["keys", *map(str, arguments)])


def init_keys(*arguments: str | Path) -> None:
    result = run("init", *arguments)
    assert result.exit_code == 0, result.output


def expect_refusal(*arguments: str | Path) -> str:
    result = run(*arguments)
    assert isinstance(result.exception, Failure)
    assert result.exception.code is ExitCode.USAGE
    return str(result.exception)


def contents(directory: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in directory.iterdir()}


def read_server_pair(directory: Path) -> CertificateWithKey:
    return CertificateWithKey.from_pem(
        (directory / "server.pem").read_bytes(), (directory / "server-key.pem").read_bytes()
    )


def test_init_writes_all_keys_and_a_server_certificate(keys: Path) -> None:
    init_keys(keys)
    assert set(contents(keys)) == {
        *(f"{name}.nk" for name in SEED_NAMES),
        *PEM_FILES,
        "page.password",
        "users.conf",
        ".gitignore",
    }
    authority = x509.load_pem_x509_certificate((keys / "ca.pem").read_bytes())
    read_server_pair(keys).certificate.verify_directly_issued_by(authority)
    assert {"nats", "nats-1", "localhost", "127.0.0.1"} <= set(read_server_pair(keys).subject_alt_names)


def test_directory_is_private_and_mounted_keys_are_readable(keys: Path) -> None:
    init_keys(keys)
    assert keys.stat().st_mode & 0o777 == 0o700
    assert (keys / "ca-key.pem").stat().st_mode & 0o777 == 0o600
    assert (keys / "aer.nk").stat().st_mode & 0o777 == 0o644


def test_server_config_has_public_keys_and_no_seed(keys: Path) -> None:
    init_keys(keys)
    text = (keys / "users.conf").read_text()
    for name in SEED_NAMES:
        seed = (keys / f"{name}.nk").read_bytes().strip()
        assert public_key(seed) in text
        assert seed.decode() not in text


def test_a_seed_file_has_only_the_seed_and_one_of_an_earlier_release_is_left_alone(keys: Path) -> None:
    """NATS's JavaScript client rejects a final newline."""
    init_keys(keys)
    assert all((keys / f"{name}.nk").read_bytes().isalnum() for name in SEED_NAMES)
    earlier = (keys / "operator.nk").read_bytes() + b"\n"
    (keys / "operator.nk").write_bytes(earlier)
    init_keys(keys, "--if-missing")
    assert (keys / "operator.nk").read_bytes() == earlier


def test_all_keys_differ(keys: Path) -> None:
    init_keys(keys)
    assert len({(keys / f"{name}.nk").read_bytes() for name in SEED_NAMES}) == len(SEED_NAMES)


def test_nothing_is_overwritten_without_force(keys: Path) -> None:
    init_keys(keys)
    before = contents(keys)
    assert "--if-missing" in expect_refusal("init", keys)
    assert contents(keys) == before
    init_keys(keys, "--force")
    after = contents(keys)
    assert all(after[f"{name}.nk"] != before[f"{name}.nk"] for name in SEED_NAMES)


def test_force_deletes_the_keys_of_a_removed_host(keys: Path) -> None:
    init_keys(keys, "--hosts", "a,b")
    init_keys(keys, "--hosts", "a", "--force")
    assert not (keys / "machine-b.nk").exists()


@pytest.mark.parametrize("arguments", [(), ("--force",), ("--if-missing",)])
def test_foreign_directory_is_refused_and_left_unchanged(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    tmp_path.chmod(0o755)
    (tmp_path / ".gitignore").write_text("*.pyc\n")
    (tmp_path / "backup.nk").write_text("of another program")
    before = contents(tmp_path)
    assert "backup.nk" in expect_refusal("init", tmp_path, *arguments)
    assert contents(tmp_path) == before
    assert tmp_path.stat().st_mode & 0o777 == 0o755


@pytest.mark.parametrize("left", [".gitignore", ".holdfast-keys-abc"])
def test_directory_with_only_crash_leftovers_counts_as_empty(keys: Path, left: str) -> None:
    keys.mkdir()
    (keys / left).write_text("")
    init_keys(keys)


def test_force_keeps_foreign_files(keys: Path) -> None:
    init_keys(keys, "--hosts", "a,b")
    others = {
        ".gitignore": b"*.nk\n",
        "backup.nk": b"?",
        "viewer-A.nk": b"?",
        "aer-a.b.nk": b"?",
        "machine.nk": b"?",
        "readme": b"?",
    }
    for name, text in others.items():
        (keys / name).write_bytes(text)
    init_keys(keys, "--hosts", "a", "--force")
    assert others.items() <= contents(keys).items()
    assert not (keys / "machine-b.nk").exists()


@pytest.mark.parametrize("arguments", [(), ("--hosts", "a,b", "--names", "bus.example")])
def test_if_missing_changes_nothing_in_a_complete_directory(keys: Path, arguments: tuple[str, ...]) -> None:
    init_keys(keys, *arguments)
    before = contents(keys)
    init_keys(keys, "--if-missing")
    assert contents(keys) == before


def test_a_host_is_added_and_all_other_keys_are_kept(keys: Path) -> None:
    init_keys(keys, "--hosts", "a")
    before = contents(keys)
    init_keys(keys, "--hosts", "b", "--if-missing")
    after = contents(keys)
    assert set(after) - set(before) == {f"{user}-b.nk" for user in SERVICE_USERS}
    assert {name for name in before if before[name] != after[name]} == {"users.conf"}
    assert '"pcie.a.inject"' in after["users.conf"].decode()
    assert '"pcie.b.inject"' in after["users.conf"].decode()


def test_adding_a_server_name_keeps_the_ca(keys: Path) -> None:
    init_keys(keys, "--names", "one")
    authority = (keys / "ca.pem").read_bytes()
    init_keys(keys, "--names", "two,10.0.0.1", "--if-missing")
    assert {"one", "two", "10.0.0.1"} <= set(read_server_pair(keys).subject_alt_names)
    assert (keys / "ca.pem").read_bytes() == authority


@pytest.mark.parametrize(
    "lost", [*(f"{name}.nk" for name in sorted(SEED_NAMES)), "server.pem", "server-key.pem", "users.conf"]
)
def test_if_missing_completes_an_interrupted_init(keys: Path, lost: str) -> None:
    init_keys(keys)
    (keys / lost).unlink()
    assert "--if-missing" in expect_refusal("list", keys)
    init_keys(keys, "--if-missing")
    assert run("list", keys).exit_code == 0


@pytest.mark.parametrize("lost", ["ca.pem", "ca-key.pem"])
def test_missing_ca_is_never_replaced_silently(keys: Path, lost: str) -> None:
    init_keys(keys)
    (keys / lost).rename(keys / "elsewhere")
    assert lost in expect_refusal("init", keys, "--if-missing")


def test_a_damaged_key_is_named_and_never_shown(keys: Path) -> None:
    init_keys(keys)
    seed = (keys / "aer.nk").read_bytes()
    (keys / "aer.nk").write_bytes(seed[:-8] + b"AAAAAAA\n")
    message = expect_refusal("init", keys, "--if-missing")
    assert "aer.nk" in message
    assert seed[:20].decode() not in message


def test_a_certificate_is_renewed_before_it_expires(keys: Path) -> None:
    store.write_keys(
        keys, store.generate_missing_keys(store.KeyDirectoryContents((), {}), ("lab",), ("nats",), 31, NOW)
    )
    first = (keys / "server.pem").read_bytes()
    later = NOW + dt.timedelta(days=2)
    store.write_keys(keys, store.generate_missing_keys(store.read_keys(keys), ("lab",), (), 31, later))
    assert (keys / "server.pem").read_bytes() != first
    assert store.find_key_problems(keys, store.read_keys(keys), NOW + dt.timedelta(days=60)) == [
        "server.pem has expired"
    ]


@pytest.mark.parametrize("offset", [dt.timedelta(hours=8), dt.timedelta(days=4000)])
def test_keys_that_are_made_while_the_clock_is_ahead_are_valid(keys: Path, offset: dt.timedelta) -> None:
    made = store.generate_missing_keys(store.KeyDirectoryContents((), {}), ("lab",), ("nats",), 3650, NOW + offset)
    store.write_keys(keys, made)
    assert not store.find_key_problems(keys, store.read_keys(keys), NOW)


@pytest.mark.parametrize(("days", "problem"), [(1, "ca.pem is not valid yet"), (-3651, "ca.pem has expired")])
def test_invalid_ca_is_renewed_with_its_key(keys: Path, days: int, problem: str) -> None:
    then = dt.datetime.now(dt.UTC) + dt.timedelta(days=days)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "_VALID_FROM", then)  # as before 0.5.0
        old = store.generate_missing_keys(store.KeyDirectoryContents((), {}), ("lab",), ("nats",), 3650, then)
    store.write_keys(keys, old)
    assert problem in expect_refusal("list", keys)
    assert "the CA was renewed" in run("init", keys, "--if-missing").stderr
    new = store.read_keys(keys)
    assert run("list", keys).exit_code == 0
    assert (new.seed_by_user, new.ca.is_issuer_of(old.server)) == (old.seed_by_user, True)


def test_certificate_of_another_ca_is_replaced(keys: Path) -> None:
    init_keys(keys)
    other = create_ca(dt.datetime.now(dt.UTC))
    (keys / "ca.pem").write_bytes(other.certificate_pem)
    (keys / "ca-key.pem").write_bytes(other.key_pem)
    init_keys(keys, "--if-missing")
    assert other.is_issuer_of(read_server_pair(keys))


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (("--hosts", "a b"), "--hosts"),
        (("--hosts", "a.b"), "--hosts"),
        (("--hosts", ","), "--hosts"),
        (("--names", ""), "--names"),
        (("--names", "ümlaut"), "--names"),
        (("--force", "--if-missing"), "choose one"),
    ],
)
def test_invalid_arguments_are_refused_and_create_nothing(keys: Path, arguments: tuple[str, ...], named: str) -> None:
    assert named in expect_refusal("init", keys, *arguments)
    assert not keys.exists()


def test_unwritable_path_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert str(tmp_path / "file") in expect_refusal("init", tmp_path / "file" / "keys")


def test_show_lists_users_and_never_a_seed(keys: Path) -> None:
    init_keys(keys)
    output = run("list", keys, "--json").output
    rows = [json.loads(line) for line in output.splitlines()]
    assert {row["user"] for row in rows[:-1]} == SEED_NAMES
    public_keys = {row["user"]: row["public_key"] for row in rows[:-1]}
    machine = next(row for row in rows if row.get("user") == "machine-lab")["may"]["publish"]
    requesters = ("coordinator", "coordinator-lab", "hotplug", "hotplug-lab")
    inboxes = {f"_INBOX.{public_keys[requester]}.>" for requester in requesters}
    assert {subject for subject in machine if subject.startswith("_INBOX")} == inboxes
    assert "pcie.lab.inject" in next(row for row in rows if row.get("user") == "operator")["may"]["publish"]
    assert "nats" in rows[-1]["server"]
    assert not [name for name in SEED_NAMES if (keys / f"{name}.nk").read_text().strip() in output]


def test_show_reports_a_missing_or_modified_directory(keys: Path) -> None:
    assert "keys init" in expect_refusal("list", keys)
    init_keys(keys)
    (keys / "users.conf").write_text("accounts {}")
    assert "users.conf" in expect_refusal("list", keys)


def test_user_config_is_deterministic() -> None:
    public = {name: public_key(new_seed()) for name in SEED_NAMES}
    assert render_users_config(("lab",), public) == render_users_config(("lab",), dict(reversed(public.items())))


# --- Personal keys ---


def test_add_and_revoke_leave_all_other_keys_unchanged(keys: Path) -> None:
    init_keys(keys, "--hosts", "a,b")
    before = contents(keys)
    assert run("add", keys, "alice", "--may", "operate", "--hosts", "b").exit_code == 0
    assert run("add", keys, "bob").exit_code == 0
    init_keys(keys, "--if-missing")
    after = contents(keys)
    assert set(after) - set(before) == {"operator-alice@b.nk", "viewer-bob.nk"}
    output = {
        row["user"]: row["may"]["publish"]
        for row in map(json.loads, run("list", keys, "--json").output.splitlines()[:-1])
    }
    assert "pcie.b.reset" in output["operator-alice@b"]
    assert not {"pcie.a.reset", "holdfast.service.*.*.log"} & {*output["operator-alice@b"]}
    assert not {"pcie.a.reset", "pcie.b.reset"} & {*output["viewer-bob"]}
    for name in ("alice", "bob"):
        revoked = run("revoke", keys, name)
        assert "restart the NATS server" in revoked.stderr
    assert contents(keys) == before


@pytest.mark.parametrize("name", ["operator", "operator.nk", "keys/viewer.nk", "fabric-lab.nk", "admin.nk"])
def test_revoke_replaces_a_key_that_is_not_personal_and_no_other(keys: Path, name: str) -> None:
    init_keys(keys)
    run("add", keys, "alice", "--may", "operate")
    before, file = contents(keys), f"{Path(name).stem}.nk"
    assert f"{file} has a new key" in run("revoke", keys, name).stderr
    after = contents(keys)
    assert {name for name in before if before[name] != after[name]} == {file, "users.conf"}
    assert public_key(before[file]).encode() not in after["users.conf"]
    assert run("list", keys).exit_code == 0


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (("add", "alice"), "revoke"),
        (("add", "PEOPLE"), "PEOPLE"),
        (("add", "fabric"), "fabric"),
        (("add", "bob", "--hosts", "c"), "--hosts: c"),
        (("revoke", "bob"), "bob has no key"),
        (("revoke", "ca.pem"), "ca.pem has no key"),
    ],
)
def test_invalid_add_or_revoke_is_refused_and_changes_nothing(
    keys: Path, arguments: tuple[str, ...], named: str
) -> None:
    init_keys(keys)
    run("add", keys, "alice")
    before = contents(keys)
    command, *more = arguments
    assert named in expect_refusal(command, keys, *more)
    assert contents(keys) == before


def test_every_viewer_request_has_a_short_response_threshold() -> None:
    """By default the server tracks a pending reply for minutes, which takes gigabytes if a viewer floods it."""
    public = {name: public_key(new_seed()).strip() for name in list_key_names(("lab",))}
    accounts = json.loads(render_users_config(("lab",), public).partition("accounts: ")[2])
    (viewer,) = (user for user in accounts["VIEWERS"]["users"] if user["nkey"] == public["viewer"])
    allowed = {entry.replace(".lab.", ".*.") for entry in viewer["permissions"]["publish"]["allow"]}
    imported = {
        entry["to"]: entry["service"]["subject"] for entry in accounts["VIEWERS"]["imports"] if "service" in entry
    }
    with_threshold = {entry["service"] for entry in accounts["SERVICES"]["exports"] if "response_threshold" in entry}
    assert {imported.get(entry, "$SRV.>") for entry in allowed} == with_threshold


# --- The user's own CA ---


@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize("bom", [b"", codecs.BOM_UTF8])
def test_a_certificate_of_the_users_ca_is_kept(keys: Path, issued: Path, *, has_keys: bool, bom: bytes) -> None:
    if has_keys:
        init_keys(keys)
    keys.mkdir(exist_ok=True)
    for name, content in contents(issued).items():
        (keys / name).write_bytes(bom + content)
        (keys / name).chmod(0o600)
    init_keys(keys, "--if-missing", "--days", "3650")
    assert run("add", keys, "alice").exit_code == run("revoke", keys, "operator.nk").exit_code == 0
    store.ensure_keys(keys, "another")
    assert contents(issued).items() <= contents(keys).items()
    assert (keys / "server-key.pem").stat().st_mode & 0o777 == 0o644
    assert (keys / "ca-key.pem").exists() is has_keys
    assert "nats, localhost, 127.0.0.1" in run("list", keys).stderr


@pytest.mark.parametrize(
    ("copied", "named"),
    [
        (("server.pem", "server-key.pem"), "would reject server.pem"),
        (("server.pem", "ca.pem"), "is not the key of server.pem"),
        (("ca.pem",), "ca.pem is not Holdfast's"),
    ],
)
def test_an_incomplete_set_from_the_users_ca_is_refused_and_kept(keys: Path, issued: Path, copied, named: str) -> None:
    init_keys(keys)
    for name in copied:
        shutil.copy(issued / name, keys)
    before = contents(keys)
    assert named in expect_refusal("init", keys, "--if-missing")
    assert contents(keys) == before


def test_the_users_ca_in_a_new_directory_is_not_overwritten(keys: Path, issued: Path) -> None:
    keys.mkdir()
    shutil.copy(issued / "ca.pem", keys)
    assert "server.pem" in expect_refusal("init", keys, "--if-missing")
    assert contents(keys) == {"ca.pem": (issued / "ca.pem").read_bytes()}


def test_a_certificate_of_the_users_ca_that_expires_or_lacks_a_name_is_reported(keys: Path, tmp_path: Path) -> None:
    shutil.copytree(issue_certificate(tmp_path / "issued", days=5), keys)
    assert "only your own CA can renew it" in run("init", keys, "--if-missing").stderr
    assert "lacks bus.example" in expect_refusal("init", keys, "--if-missing", "--names", "bus.example")


@pytest.mark.parametrize("name", ["node1.example.com", "localhost", "127.0.0.1"])
def test_a_certificate_without_the_address_of_the_services_is_refused(keys: Path, name: str) -> None:
    before = contents(issue_certificate(keys, names=[x509.DNSName(name)]))
    assert "lacks 127.0.0.1" in expect_refusal("init", keys, "--if-missing")
    assert contents(keys) == before


def test_a_wildcard_of_the_users_ca_covers_a_name(keys: Path) -> None:
    issue_certificate(keys, names=[x509.DNSName("*.example.com"), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    init_keys(keys, "--if-missing", "--names", "bus.example.com")


def run_at_once(calls) -> None:
    barrier = threading.Barrier(len(calls))

    def call(function):
        barrier.wait()
        function()

    with ThreadPoolExecutor(len(calls)) as pool:
        list(pool.map(call, calls))


def test_concurrent_changes_of_keys_all_take_effect(keys: Path) -> None:
    init_keys(keys)
    for number in range(10):
        commands.add_key(keys, f"old{number}")
    revoked = [key for name, key in store.read_keys(keys).public_keys().items() if "old" in name]
    run_at_once(
        [
            *(lambda n=n: commands.add_key(keys, f"new{n}") for n in range(10)),
            *(lambda n=n: commands.revoke_key(keys, f"old{n}") for n in range(10)),
            lambda: commands.init_keys(keys, hosts="second", if_missing=True),
            lambda: store.ensure_keys(keys, "third"),
            lambda: commands.show_keys(keys, as_json=True),
            lambda: leave(keys),
        ]
    )
    found, config = store.read_keys(keys), (keys / "users.conf").read_text()
    assert {name for name in found.seed_by_user if name.startswith("viewer-")} == {f"viewer-new{n}" for n in range(10)}
    assert (len(revoked), [key for key in revoked if key in config]) == (10, [])
    assert (found.hosts, config.encode()) == (("lab", "second", "third"), found.render_users_config())


def test_concurrent_first_inits_make_one_set_of_keys(keys: Path) -> None:
    run_at_once([lambda n=n: commands.init_keys(keys, hosts=f"host{n}", if_missing=True) for n in range(6)])
    found = store.read_keys(keys)
    assert (len(found.hosts), store.find_key_problems(keys, found, dt.datetime.now(dt.UTC))) == (6, [])
