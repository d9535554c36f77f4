"""Holdfast makes none of the faults that hang a Linux host worse, and prevents some of them."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import cache

import pytest

from holdfast.shared.protocol.fabric import Mode
from tests.conftest import NatsServer

from .catalogue import GuestPool
from .faults import FAULTS, Fault
from .kernels import Kernel

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def hosts(
    kernel: Kernel, nats_server: NatsServer, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Callable[[Mode | None], GuestPool]]:
    """Return a function that gives the guest pool of a mode, or the one without Holdfast."""
    with ExitStack() as stack:

        @cache
        def pool_for(mode: Mode | None) -> GuestPool:
            return stack.enter_context(closing(GuestPool(mode, kernel, nats_server, tmp_path_factory.mktemp("hosts"))))

        yield pool_for


@pytest.mark.parametrize("fault", FAULTS, ids=[fault.name for fault in FAULTS])
@pytest.mark.parametrize("mode", Mode)
def test_no_fault_is_worse_with_holdfast(
    kernel: Kernel, hosts: Callable[[Mode | None], GuestPool], fault: Fault, mode: Mode
) -> None:
    if not fault.applies_to(kernel.version):
        pytest.skip(f"Linux {kernel.version} does not offer what it needs")
    outcome = hosts(mode).run(fault)

    assert outcome.holdfast_responds, "holdfast status hangs as well"
    assert outcome.unbound_slots == ""
    if outcome.seconds is None:
        assert mode not in fault.prevented_in
        assert hosts(None).run(fault).seconds is None, "the kernel alone does not hang"
