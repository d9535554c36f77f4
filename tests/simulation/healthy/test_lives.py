"""A sample of what `python -m tests.simulation.healthy` runs."""

import pytest

from .life import generate_life, generate_life_with_traits, generate_plain_life
from .run import live

SEEDS_BY_FAULT = {
    "live firmware": 25,
    "staged firmware": 1,
    "queued recovery": 81,
    "slow link": 2,
    "stop during a driver's reset": 3,
    "accelerator's bus reset": 51,
    "hold after new firmware": 135,
    "reset that activates firmware": 166,
    "error just before the bind": 969,
    "hold that preempts a slot operation": 2340,
    "card that wakes during a batch of slow reads": 2533,
}

SEEDS_BY_PORT = {
    "presence that follows the LTSSM": 54,
    "pins that never show the card": 14,
    "errors in a row": 958,
    "slow link that bounces in a reset": 9110370,
    "presence that returns after pciehp": 9212462,
    "presence that returns in the next containment": 41000092,
    "resets by the driver right after a recovery": 41000766,
    "presence that is still late when the drive works": 42000495,
    "reset by the driver as a hand-over begins": 42000623,
    "reset by the driver as a slow link returns": 43000204,
    "slow link between two containments": 44001053,
    "events in two slots while hotplug stops": 9500124,
}


@pytest.mark.parametrize(
    "part", [slice(4), pytest.param(slice(4, None), marks=pytest.mark.system)], ids=["common", "rare"]
)
def test_p3_no_card_of_a_healthy_host_is_lost(part):
    violations = {fault: live(generate_plain_life(seed)) for fault, seed in [*SEEDS_BY_FAULT.items()][part]}
    assert not any(violations.values()), violations


@pytest.mark.system  # some take 20 s
@pytest.mark.parametrize("port", SEEDS_BY_PORT)
def test_p3_no_card_is_lost_whatever_its_port_does(port):
    assert not live(generate_life(SEEDS_BY_PORT[port]))


SEEDS_WITH_TRAITS = {
    "eight containments in a row": 27010826,
    "driver's reset right after a recovery": 11900058,
    "firmware that restarts twice after a recovery": 14001861,
    "recoveries in a row while the slot returns to pciehp": 14002303,
    "hand-over that starts during a driver's reset": 14002436,
    "link that bounces while a hand-over judges its card": 15001282,
    "driver's reset during the recovery of another port": 16000845,
    "stop of the services before the reset of a recovery": 17001034,
    "link that bounces between two recoveries while the kernel service is frozen": 17002139,
    "driver's reset just before the bind of pciehp": 18001293,
    "reset that preempts a slot operation after a driver has moved a BAR": 18001412,
    "reset with an old change of pins that never show the card": 44001239,
}


@pytest.mark.parametrize("case", SEEDS_WITH_TRAITS)
def test_p3_no_card_is_lost_whatever_its_hardware_does(case):
    assert not live(generate_life_with_traits(SEEDS_WITH_TRAITS[case]))
