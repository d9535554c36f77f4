"""Durations from the specification or the kernel, in seconds, each with its source.

No other module may hard-code one, except in `handover`: the watchdog cannot import this package, and the delays before
a removal are a policy, which may change while these stay.
"""

from typing import Final

# --- Resets (PCIe Base r6.2 §6.6, §7.5.1.3.13; Linux drivers/pci/pci.c) ---
SECONDARY_BUS_RESET_HOLD_S: Final = 0.002  # §7.5.1.3.13: Trst at least 1 ms; Linux holds 2 ms
RESET_TO_FIRST_CONFIG_S: Final = 0.1  # §6.6.1: 100 ms before the first request after a conventional reset
PCI_RESET_TO_FIRST_CONFIG_S: Final = 1.0  # PCI 3.0 §4.3.2: 2^25 clocks at 33 MHz behind a conventional bridge
FLR_COMPLETION_S: Final = 0.1  # §6.6.2: a function completes its FLR within 100 ms
TRANSACTIONS_PENDING_MAX_S: Final = 0.7  # Linux pci_wait_for_pending: then it resets the function anyway
VF_ENABLE_TO_FIRST_CONFIG_S: Final = 0.1  # §9.3.3.3.1
PM_D3HOT_TO_D0_S: Final = 0.01  # PCI PM r1.2 §5.4: 10 ms
PM_SLOWEST_CHANGE_S: Final = 0.12  # Linux quirk_intel_pcie_pm; its other quirks wait for 20 ms

# --- Links (§6.7.3.3, §6.6.1) ---
LINK_ACTIVE_MAX_S: Final = 1.0  # Linux pcie_wait_for_link: link active within 1000 ms
PRESENCE_AFTER_LINK_MAX_S: Final = 1.25  # Linux pcie_wait_for_presence: some ports show presence after the link
LINK_UP_AFTER_TOOL_EXIT_MAX_S: Final = (
    10.0  # chosen by Holdfast: a tool may exit before the device it has loaded restarts
)
LINK_INACTIVE_MAX_S: Final = 1.0  # Linux dpc_reset_link: link inactive within 1000 ms after containment
LINK_TRAINING_START_S: Final = 0.02  # §6.6.1: a card has 20 ms to start training (Linux pcie_wait_for_link)
LINK_TO_FIRST_CONFIG_S: Final = 0.1  # §6.6.1: 100 ms after the link is active

# --- Readiness ---
VENDOR_ID_MAX_S: Final = 1.0  # §6.6.1: a new card must answer a request within 1 s
LINK_TO_RESPONSE_MAX_S: Final = LINK_TO_FIRST_CONFIG_S + VENDOR_ID_MAX_S
DEVICE_READY_MAX_S: Final = 60.0  # Linux PCIE_RESET_READY_POLL_MS; here a default that progress extends
READY_POLL_FIRST_S: Final = 0.001  # Linux pci_dev_wait: 1, 2, 4 ... ms
READY_POLL_MAX_S: Final = 0.25  # chosen by Holdfast: the upper limit of the doubling poll interval

# --- Containment (§6.2.11) ---
DPC_RECOVERY_WAIT_S: Final = 4.0  # Linux pci_dpc_recovered: how long pciehp waits for a link
RP_BUSY_MAX_S: Final = 1.0  # Linux dpc_wait_rp_inactive: HZ
RP_BUSY_POLL_S: Final = 0.01
# chosen by Holdfast: lets a recovery preempt before a lower-priority lease clears the trigger
CONTAINMENT_RELEASE_GRACE_S: Final = 1.0

# --- Slots (§6.7.3; Linux drivers/pci/hotplug/pciehp_*.c) ---
COMMAND_COMPLETED_MAX_S: Final = 1.0  # §6.7.3.2: a hot-plug command completes within 1 s
BUTTON_GRACE_S: Final = 5.0  # §6.7.1.5: 5 s in which a second press cancels
POWER_OFF_SETTLE_S: Final = 1.0  # §6.7.1.8: at least 1 s after power off
REMOVAL_GRACE_S: Final = 0.1  # chosen by Holdfast: lets AER or DPC report before a link change is acted on
RECONCILE_INTERVAL_S: Final = 30.0  # chosen by Holdfast: every service reads its registers again

# --- Leases (docs/design/guarantees.md#heartbeats) ---
LEASE_HEARTBEAT_TIMEOUT_S: Final = 5.0  # after which a holder counts as dead
LEASE_EXPIRY_GRACE_S: Final = 5.0  # then until the fabric closes the lease; a coordinator may take it over before
LEASE_HEARTBEAT_TIMEOUT_REPLICATED_S: Final = 15.0  # a NATS leader election takes 4.5 to 7.5 s
HOLD_CLIENT_TIMEOUT_S: Final = 300.0  # heartbeat timeout of a remote hold's client; longer than an upgrade takes
HOLD_TIMEOUT_MAX_S: Final = 86_400.0
LEASE_RENEW_ATTEMPT_S: Final = 1.0  # no heartbeat timeout may be shorter
HEARTBEATS_PER_TIMEOUT: Final = 3
DEAD_CARD_LINK_S: Final = 10.0  # our choice: a card that restarts may load its firmware before it trains its link
