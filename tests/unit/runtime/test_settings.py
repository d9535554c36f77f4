import os
import re
from pathlib import Path

import msgspec
import pytest

from holdfast.shared.protocol import routes
from holdfast.shared.runtime import Settings, SettingsError
from holdfast.shared.runtime._settings import DEFAULT_HEALTH_PORTS


def error_for(**environ: str) -> str:
    with pytest.raises(SettingsError) as caught:
        Settings.from_env("aer", environ)
    return str(caught.value)


def test_defaults_serve_a_local_lab() -> None:
    settings = Settings.from_env("aer", {})
    assert settings.nats_url == "nats://127.0.0.1:4222"
    assert settings.hosts == ("lab",)
    assert settings.instance == f"aer-{os.getpid()}"
    assert settings.allowed_s == 5.0


def test_each_field_is_read_from_its_variable() -> None:
    settings = Settings.from_env(
        "aer",
        {
            "HOLDFAST_HOSTS": "alpha, beta",
            "HOLDFAST_INSTANCE": "aer-east",
            "HOLDFAST_OWNER_S": "1.5",
            "HOLDFAST_LEDGER": "/var/lib/holdfast/ledger",
            "HOLDFAST_LOG_LEVEL": "debug",
        },
    )
    assert settings.hosts == ("alpha", "beta")
    assert settings.instance == "aer-east"
    assert settings.owner_s == 1.5
    assert settings.ledger == Path("/var/lib/holdfast/ledger")
    assert settings.log_level == "debug"


def test_all_errors_are_reported_together_by_variable() -> None:
    message = error_for(HOLDFAST_OWNER_S="soon", HOLDFAST_HOSTS="lab,la b", HOLDFAST_LOG_LEVEL="loud")
    assert len(message.splitlines()) == 3
    for variable in ("HOLDFAST_OWNER_S='soon'", "HOLDFAST_HOSTS", "HOLDFAST_LOG_LEVEL='loud'"):
        assert variable in message


@pytest.mark.parametrize("url", ["nats:/broken", "http://127.0.0.1:4222", "nats://:4222", "nats://host:port", ""])
def test_invalid_nats_url_is_refused_with_an_example(url: str) -> None:
    assert "nats://127.0.0.1:4222" in error_for(HOLDFAST_NATS_URL=url)


@pytest.mark.parametrize("url", ["ws://nats:8080", "wss://user:secret@nats:443", "nats://a:4222,ws://b:8080"])
def test_websocket_url_is_refused(url: str) -> None:
    error = error_for(HOLDFAST_NATS_URL=url)
    assert "WebSocket is not supported" in error
    assert "secret" not in error


def test_p10_audit_log_too_small_for_an_open_lease_is_refused() -> None:
    message = error_for(HOLDFAST_FACTS_MB="7", HOLDFAST_FACTS_DAYS="0.5")
    assert message.splitlines() == [
        "HOLDFAST_FACTS_MB=7 must be from 8 to 1000000000 MB",
        "HOLDFAST_FACTS_DAYS=0.5 must be from 1 to 100000 days",
    ]


def test_several_servers_are_separated_by_commas() -> None:
    settings = Settings.from_env("aer", {"HOLDFAST_NATS_URL": "nats://a:4222, nats://b:4222"})
    assert settings.servers == ("nats://a:4222", "nats://b:4222")


NUMERIC_VARIABLES = [
    f"HOLDFAST_{field.name.upper()}" for field in msgspec.structs.fields(Settings) if field.type in {int, float}
]


@pytest.mark.parametrize("text", ["99999999999", "1e999", "9" * 400], ids=["large", "no float", "400 digits"])
@pytest.mark.parametrize("variable", [name for name in NUMERIC_VARIABLES if name != "HOLDFAST_REPLICAS"])
def test_absurdly_large_number_is_refused_with_its_range(variable: str, text: str) -> None:
    first = error_for(**{variable: text}).splitlines()[0]
    assert re.match(rf"{variable}=.* (from \d+ to|above 0 and at most) \d+", first), first


@pytest.mark.parametrize("seconds", ["0", "-1", "inf", "nan"])
def test_duration_must_be_positive_and_finite(seconds: str) -> None:
    assert "HOLDFAST_ALLOWED_S" in error_for(HOLDFAST_ALLOWED_S=seconds)


def test_relations_between_durations_are_checked() -> None:
    assert "HOLDFAST_LINK_S" in error_for(HOLDFAST_LINK_S="61")
    assert "HOLDFAST_REMOVAL_GRACE_S" in error_for(HOLDFAST_REMOVAL_GRACE_S="30", HOLDFAST_RECONCILE_S="30")


def test_hosts_must_be_unique_and_not_empty() -> None:
    assert "twice" in error_for(HOLDFAST_HOSTS="lab,lab")
    assert "empty" in error_for(HOLDFAST_HOSTS=",")


def test_mistyped_name_is_refused_with_a_suggestion() -> None:
    assert "did you mean HOLDFAST_NATS_URL" in error_for(HOLDFAST_NATS_ULR="nats://elsewhere:4222")


def test_unknown_setting_is_refused() -> None:
    assert "HOLDFAST_BADGE_COLOUR is not a setting" in error_for(HOLDFAST_BADGE_COLOUR="red")


def test_variables_of_the_compose_files_are_accepted() -> None:
    deploy = Path(__file__).parents[3] / "deploy"
    compose_variables = {
        name for file in deploy.glob("*.yaml") for name in re.findall(r"\$\{(HOLDFAST_\w+)", file.read_text())
    }
    settings = {f"HOLDFAST_{field.name.upper()}" for field in msgspec.structs.fields(Settings)}
    Settings.from_env("aer", dict.fromkeys(compose_variables - settings, "1"))


def test_cli_and_foreign_variables_are_ignored() -> None:
    environ = {"HOLDFAST_LEASE": "l1", "HOLDFAST_HOST": "lab", "PATH": "/bin"}
    assert Settings.from_env("aer", environ).hosts == ("lab",)


@pytest.mark.parametrize(
    ("health", "address"),
    [
        ("", ("127.0.0.1", 9463)),
        ("127.0.0.1:0", ("127.0.0.1", 0)),
        ("0.0.0.0:9000", ("0.0.0.0", 9000)),
        ("[::1]:9000", ("::1", 9000)),
        ("off", None),
    ],
)
def test_health_address_is_the_setting_or_the_service_default(health: str, address: tuple[str, int] | None) -> None:
    assert Settings.from_env("aer", {"HOLDFAST_HEALTH": health}).health_address("aer") == address


def test_no_two_services_share_a_port() -> None:
    assert len(set(DEFAULT_HEALTH_PORTS.values())) == len(DEFAULT_HEALTH_PORTS)
    assert {"page", *map(str, routes.SERVICE_USERS)} == set(DEFAULT_HEALTH_PORTS)


@pytest.mark.parametrize("health", ["9463", "localhost:", ":9463", "localhost:http", "localhost:65536", "localhost:-1"])
def test_invalid_health_address_is_refused_with_an_example(health: str) -> None:
    assert "127.0.0.1:9460" in error_for(HOLDFAST_HEALTH=health)


@pytest.mark.parametrize(
    ("told", "why"),
    [
        ({"HOLDFAST_HARDWARE": "lunix"}, "one of machine, linux"),
        ({"HOLDFAST_HARDWARE": "linux", "HOLDFAST_MODE": "watch"}, "one of observe, guard, protect, own"),
        ({"HOLDFAST_MODE": "guard"}, "also set HOLDFAST_HARDWARE=linux"),
        ({"HOLDFAST_HARDWARE": "linux", "HOLDFAST_MODE": "own"}, "list them in HOLDFAST_OWN"),
        ({"HOLDFAST_HARDWARE": "linux", "HOLDFAST_MODE": "guard", "HOLDFAST_OWN": "00:08.0"}, "set HOLDFAST_MODE=own"),
        ({"HOLDFAST_HARDWARE": "linux", "HOLDFAST_MODE": "own", "HOLDFAST_OWN": "eight"}, "HOLDFAST_OWN: "),
    ],
)
def test_mode_must_be_valid_and_needs_a_real_host(told: dict[str, str], why: str) -> None:
    assert why in error_for(**told)


def test_empty_log_directory_is_none() -> None:
    assert Settings.from_env("aer", {"HOLDFAST_LOG_DIR": ""}).log_dir is None
    assert Settings.from_env("aer", {"HOLDFAST_LOG_DIR": "/var/log"}).log_dir == Path("/var/log")


def test_secrets_are_not_shown() -> None:
    settings = Settings.from_env("aer", {"HOLDFAST_NATS_URL": "nats://user:secret@bus:4222"})
    assert "secret" not in str(settings.shown())
    assert settings.nats_url_shown == "nats://…@bus:4222"
    assert settings.shown()["ledger"] == ".holdfast/ledger"


@pytest.mark.parametrize("replicas", ["3", "5"])
def test_timeouts_outlast_a_leader_election_on_a_replicated_bus(replicas: str) -> None:
    """In measurements, renewals failed for 4.5 to 7.5 s during an election."""
    settings = Settings.from_env("aer", {"HOLDFAST_REPLICAS": replicas})
    assert (settings.allowed_s, settings.owner_s) == (15.0, 15.0)
    longer = Settings.from_env("aer", {"HOLDFAST_REPLICAS": replicas, "HOLDFAST_OWNER_S": "20"})
    assert (longer.allowed_s, longer.owner_s) == (15.0, 20.0)


@pytest.mark.parametrize("name", ["HOLDFAST_ALLOWED_S", "HOLDFAST_OWNER_S"])
@pytest.mark.parametrize(("replicas", "seconds", "least"), [("1", "0.9", "1 s"), ("3", "14", "15 s")])
def test_timeout_too_short_for_a_renewal_is_refused(name: str, replicas: str, seconds: str, least: str) -> None:
    message = error_for(**{"HOLDFAST_REPLICAS": replicas, name: seconds})
    assert message.startswith(f"{name}={seconds} must be at least {least}")
    assert len(message.splitlines()) == 1


@pytest.mark.parametrize("replicas", ["0", "2", "4", "7", "-3"])
def test_the_number_of_replicas_is_odd_and_at_most_5(replicas: str) -> None:
    assert f"HOLDFAST_REPLICAS={replicas} must be one of 1, 3, 5" in error_for(HOLDFAST_REPLICAS=replicas)


def test_non_numeric_replicas_are_refused() -> None:
    assert "HOLDFAST_REPLICAS='three' is not an integer" in error_for(HOLDFAST_REPLICAS="three")


@pytest.mark.parametrize("entry", ["00:02.0", "00:02.0=everything", "slot1=ats", "=ats"])
def test_an_override_needs_a_port_and_a_known_risk(entry):
    with pytest.raises(SettingsError, match=f"HOLDFAST_OVERRIDE: '{entry}'"):
        Settings.from_env("fabric", {"HOLDFAST_OVERRIDE": f"00:01.0=vfio,{entry}"})
