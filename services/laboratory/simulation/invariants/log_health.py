"""`check`, which evaluates the kernel log itself, must report no device as worse than `status` does."""

from collections.abc import Iterator

import msgspec

from holdfast.services.laboratory.simulation.kernel.host_kernel import SimulatedHostKernel
from holdfast.services.laboratory.simulation.kernel.kernel import SimulatedKernel
from holdfast.services.laboratory.simulation.kernel.messages import describe_enumeration
from holdfast.services.laboratory.simulation.violation import Harm, Violation
from holdfast.shared.client import HostReading
from holdfast.shared.diagnosis import classify_line, list_losses
from holdfast.shared.health import Health, health_rank
from holdfast.shared.health_rules.devices import RESULT_UNKNOWN_CHECK
from holdfast.shared.health_rules.findings import AuditFinding, assess_findings
from holdfast.shared.health_rules.losses import (
    LOST_CHECK,
    PROOFS_BY_MARK,
    Binding,
    LostFunction,
    has_return,
    is_loss_over,
    rate_losses,
)
from holdfast.shared.kernel_log import parse_log
from holdfast.shared.pcie import Address, Topology


class LogComparison:
    """Evaluates the simulated kernel's log as a first run of `check` does. `topology` is that of the boot."""

    def __init__(self, kernel: SimulatedKernel, topology: Topology) -> None:
        self._kernel = kernel
        self._host = SimulatedHostKernel(kernel)
        self._topology = topology
        self._bridges = {function.address: function for function in topology if function.kind.is_bridge}
        self._lines = [f"[0.000000] {text}\n" for text in self._describe_boot()]
        self._read_count = kernel.devices.messages.kmsg.count
        self._losses: list[LostFunction] | None = []  # None if there are new lines

    def _describe_boot(self) -> Iterator[str]:
        yield "Linux version 6.1.0"
        for function in self._topology:
            identity = function.identity
            found = describe_enumeration(identity.vendor, identity.device, identity.class_code)
            yield f"pci {function.address}: {found}"
            if function.kind.is_bridge:
                buses = f"{function.secondary_bus:02x}-{function.subordinate_bus:02x}"
                yield f"pci {function.address}: PCI bridge to [bus {buses}]"
            elif driver := self._host.driver_name(function.address):
                yield f"{driver} {function.address}: enabling device (0000 -> 0002)"

    def compare(self, reading: HostReading) -> Iterator[Violation]:
        """Yield the differences. The two read at different moments, so there are none while the host is changing."""
        log = self._kernel.devices.messages.kmsg
        states = reading.observation.drivers
        new_count = log.count - self._read_count
        self._read_count = log.count
        records = (record.split(",", 3) for record in tuple(log.messages)[len(log.messages) - new_count :])
        new = [f"[{int(at) / 1e6:.6f}] {text[2:]}\n" for _, _, at, text in records if "IN=eth0" not in text]
        self._lines += new
        self._losses = None if new else self._losses
        is_whole = log.count == len(log.messages)
        window = reading.observation.leases
        if (
            new
            or reading.leases.leases
            or (window is not None and window.before.leases)
            or states is None
            or states.source_error
            or not (self._kernel.is_idle and is_whole)
        ):
            return
        for loss in self._list_losses():
            assert loss.address is not None
            logged = AuditFinding(loss.function, LOST_CHECK, loss.severity, "").health
            related = [item for item in reading.evaluation.findings if self._are_related(item, loss.address)]
            shown = assess_findings(related)
            # The service knows that the driver may be newer than the failure. A first `check` assumes that it is not.
            is_doubted = any(item.check == RESULT_UNKNOWN_CHECK for item in related)
            if logged is not Health.DEGRADED and health_rank(logged) > health_rank(shown) and not is_doubted:
                yield Violation(
                    Harm.FALSE_RESULT,
                    f"health: {loss.function} is {shown} in status, but {logged} in check: {loss.description}",
                )

    def _are_related(self, finding: AuditFinding, address: Address) -> bool:
        other = Address.parse(finding.function)
        path_to_root = self._topology.path_to_root
        return other in path_to_root(address) or address in path_to_root(other) or other.shares_device(address)

    def _list_losses(self) -> Iterator[LostFunction]:
        if self._losses is None:
            log = parse_log("".join(self._lines), "this boot", classify_line)
            losses = list_losses(log, self._read_binding, {}, is_one_boot=True).values()
            self._losses = [loss for loss in losses if loss is not None and loss.address is not None]
        listed = self._host.list_functions()
        remaining = [
            loss
            for loss in self._losses
            if not is_loss_over(
                loss, self._read_binding(loss.function), is_listed=has_return(loss, listed, self._bridges)
            )
        ]
        return rate_losses(remaining, listed, self._bridges)

    def _read_binding(self, name: str) -> Binding:
        top = Address.parse(name)

        def read_mark(kind: str) -> float:
            files = (
                self._host.load_state(f"{kind}-{function.address}.json") for function in self._topology.subtree(top)
            )
            return max((msgspec.json.decode(file)[1] for file in files if file), default=-1.0)

        return Binding(
            True, self._host.driver_name(top), True, marks={mark: read_mark(mark) for mark in PROOFS_BY_MARK}
        )
