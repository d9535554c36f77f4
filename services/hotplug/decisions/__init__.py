"""What hotplug decides, from registers, the registry and the fabric's word. Pure: no I/O, and no clock of its own.

Begin with `_slot_policy` (one look at a slot, and what follows) and `_slot_tables` (all its cases on one screen).
`_configure` brings a new card up.
"""

from ._configure import NotReady, ReadTopology, bring_up
from ._observation import KnownDevices, LookAt, Observation, devices_of, keeper_of, observe, path_of
from ._slot import Graces, Slot, SlotDecision, SlotWork
from ._slot_control import forget_below, power_down, set_indicators
from ._slot_policy import DEFERRED_LOOK_S, decide
from ._slot_tables import PowerRequest
