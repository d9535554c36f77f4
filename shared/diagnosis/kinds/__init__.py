"""The kinds of finding: their definitions in `findings.toml`, and the code that detects each in an episode.

Start with `_kinds`. The other modules have a detector function for each kind that text patterns alone cannot identify.
"""

from ._claims import DeviceCondition, conditions_shown_by, is_contradicted
from ._classifier import classify_line
from ._context import ContextLineKind
from ._kinds import FINDING_KINDS, NO_VFS_KIND, FindingKind, find_evidence
from ._recovery import DRIVER_FAILURE_WORDS_REGEX
from ._silence import Silence, is_about_peripheral, rate_silence
from ._values import (
    describe_line,
    fill_placeholders,
    has_all_values,
    lowercase_first_letter,
    read_device_names,
    read_placeholder_values,
)
from ._wording import (
    NVIDIA_DRIVER,
    PCI_DRIVERS_WITHOUT_ADDRESS,
    is_debug_output,
    reports_cancellation,
    reports_error,
    reports_no_response,
    reports_refusal,
)
