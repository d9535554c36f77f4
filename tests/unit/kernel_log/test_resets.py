"""Each pattern for a driver's reset has a line as that driver logs it, and `check` sees that line in a log."""

import re

import pytest

from holdfast.shared.diagnosis import classify_line
from holdfast.shared.kernel_log import logged, parse_log
from holdfast.shared.kernel_log.resets import FAULT_PATTERNS, PLANNED_PATTERNS, LoggedReset, parse_reset
from holdfast.shared.pcie import Address

CARD = Address.parse("0000:5e:00.0")
FAULTS = f"""\
nvme nvme1: I/O tag 311 (a137) opcode 0x1 (Write) QID 9 timeout, reset controller
nvme nvme1: controller is down; will reset: CSTS=0x3, PCI_STATUS=0x10
nvme nvme1: resetting controller due to persistent internal error
megaraid_sas {CARD}: resetting fusion adapter scsi0.
megaraid_sas {CARD}: pending commands remain after waiting, will reset adapter scsi0.
megaraid_sas {CARD}: FW detected to be in faultstate, restarting it...
mpt3sas_cm0: sending diag reset !!
mpi3mr0: controller reset is triggered by fault
aacraid {CARD}: Controller reset type is 3
qla2xxx [{CARD}]-00af:7: Performing ISP error recovery - ha=00000000a1b2c3d4.
qla2xxx [{CARD}]-8018:7: ADAPTER RESET ISSUED nexus=7:0:1.
lpfc {CARD}: 0:0345 Resetting board due to mailbox timeout
lpfc {CARD}: 0:(0):3172 SCSI layer issued Host Reset
r8169 {CARD} enp94s0: NETDEV WATCHDOG: CPU: 3: transmit queue 0 timed out 5312 ms
e1000e {CARD} eno1: Reset adapter unexpectedly
igb {CARD} eth0: Reset adapter
ixgbe {CARD} eno1: initiating reset due to tx timeout
ice {CARD} ens1f0: tx_timeout recovery level 1, txqueue 12
bnxt_en {CARD} ens1f0np0: TX timeout detected, starting reset task!
bnxt_en {CARD} ens1f0np0: Detected firmware fatal condition, initiating reset
bnxt_en {CARD} ens1f0np0: Fatal firmware reset event, data1: 0x201, data2: 0x0, min wait 1300 ms, max wait 4200 ms
tg3 {CARD} eno1: transmit timed out, resetting
tg3 {CARD} eno1: DMA Status error.  Resetting chip.
mlx5_core {CARD}: mlx5_health_try_recover:345:(pid 812): starting health recovery flow
mlx4_core {CARD}: device is going to be reset
ena {CARD} eth0: Trigger reset is on
iwlwifi {CARD}: Microcode SW error detected. Restarting 0x0.
amdgpu {CARD}: amdgpu: GPU reset begin!
amdgpu {CARD}: GPU reset begin!. Source:  1
radeon {CARD}: GPU softreset: 0x00000008
i915 {CARD}: [drm] GT0: Resetting chip for stopped heartbeat on rcs0
xe {CARD}: [drm] GT0: trying reset from guc_exec_queue_timedout_job [xe]
""".splitlines()
PLANNED = f"""\
mpt3sas_cm0: Issuing Hard Reset as part of OS Resume
mpt3sas_cm0: Ioctl: host reset: SUCCESS
ixgbe {CARD}: initiating reset to clear Tx work after link loss
mlx5_core {CARD}: PCI Sync FW Update Reset Ack. Device reset is expected.
xclmgmt {CARD}: icap.m.23068672 ffff9e1b: icap_download_bitstream_axlf: incoming xclbin: 3f2a
""".splitlines()
NEITHER = f"""\
nvme nvme1: resetting controller
nvme nvme1: frozen state error detected, reset controller
nvme nvme1: I/O 311 QID 9 timeout, aborting
megaraid_sas {CARD}: Online Controller Reset(OCR)\t: Enabled
mpt3sas_cm0: sending message unit reset !!
mpi3mr0: controller reset is triggered by application
smartpqi {CARD}: resetting scsi 0:1:0:0
amdgpu {CARD}: GPU reset begin!. Source:  5
i915 {CARD}: [drm] Resetting rcs0 for preemption time out
i915 {CARD}: [drm] GT0: Resetting chip for Manually set wedged engine mask = ffffffffffffffff
xe {CARD}: [drm] GT0: trying reset from force_reset_write [xe]
r8152 2-1:1.0 enx00e04c680001: NETDEV WATCHDOG: CPU: 0: transmit queue 0 timed out 5312 ms
""".splitlines()


@pytest.mark.parametrize(("patterns", "lines"), [(FAULT_PATTERNS, FAULTS), (PLANNED_PATTERNS, PLANNED)])
def test_each_pattern_has_a_line(patterns, lines):
    assert [pattern for pattern in patterns if not any(re.search(pattern, line) for line in lines)] == []


@pytest.mark.parametrize("line", [*FAULTS, *PLANNED])
def test_reset_is_recognised_and_kept_by_the_reader(line):
    device = CARD if str(CARD) in line else line.partition(":")[0].split()[-1]
    assert parse_reset(line) == LoggedReset(device, is_planned=line in PLANNED)
    assert logged.find_event(parse_log(f"[  100.000000] {line}\n", "", classify_line).events, logged.ClassifiedLine)


@pytest.mark.parametrize("line", NEITHER)
def test_request_or_smaller_reset_is_not_a_fault_of_the_card(line):
    assert parse_reset(line) is None


def test_fpga_load_may_name_no_function():
    assert parse_reset("fpga_manager fpga0: writing top.bit to Xilinx Slave Serial") == LoggedReset(
        None, is_planned=True
    )
