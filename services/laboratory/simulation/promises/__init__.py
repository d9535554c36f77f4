"""The promises of docs/guarantees.md as checkers, one for each, outside of the code that has to keep them.

`_story` judges the facts of any run, also one of real processes; `_registers` watches the hardware of a simulation, write by
write; `_end` compares what is left with what was there. Each returns what was broken, as sentences that begin with the
promise; nothing if it was kept.
"""

from ._end import WorldState, broken_at_the_end, function_state, pending, slot_enables
from ._endings import broken_endings, needless_recoveries, repeated_registrations
from ._protect import SlotMonitor, disagreements, needless_removals
from ._registers import RegisterWatch
from ._story import (
    broken_in_story,
    firmware_is_left_alone,
    p1_mask_before_reset,
    p2_closed_in_order,
    p6_one_owner,
    reset_writes,
    well_formed,
)
