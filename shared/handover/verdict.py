"""The policy that keeps or removes the card of a slot without pciehp. No I/O.

Theory of operation
-------------------
The hotplug service, the watchdog and the hand-over each pass what they have read to `reading.describe_card`, which
derives the symptom. They add the result to a `CardHistory`. Three tables hold the policy:

- `reading.BLANK_FUNCTION_TABLE` lists the functions that count as configured although they have been reset.
- `CARD_TABLE` gives the verdict, and for how long its symptom must last before the verdict is final.
- `WAIT_TABLE` gives the time for which an observer then leaves the card to another that can do better.

Rules that cannot be rows
-------------------------
A row describes one reading. These rules are about a series of readings, and `CardHistory` applies them:

1. A delay starts again when the symptom changes, when the card works, and when its own recovery runs. It pauses during
   a recovery that may be at another port.
2. Only observed time counts. A stall of the observer counts as `MAX_GAP_S`. But during a recovery it restarts the
   delay of an absent card, because it may have hidden the link-up between that recovery and the next.
   The end of a recovery restarts the delay of row K6 likewise, but only once until the link or presence is seen.
3. For the same reason, a port that has been found empty during a recovery is read every `ABSENT_POLL_S`.
4. A card that keeps changing between symptoms has failed `FLAPPING_S` after the delay of its present one.
5. A card is not declared failed or swapped within `SETTLE_S` of any recovery.
6. An observer that starts while a card is silent or not ready assumes that its driver began a reset `DRIVER_RESET_S`
   earlier. If the card is unconfigured, it assumes that the card has just become ready after `RESPONSE_S`.
7. No card is read during a recovery, so up to `DRIVER_RESET_S` of that time count as if it had not been ready.
8. A card gets an accelerator's time if a bus reset or Link Disable was seen outside any recovery, because a program
   that does that may also restore the card.
9. At the end of a recovery, the old driver resumes its writes on whichever drive is in the slot. nvme does so before a
   reader in user space has compared the identity. So only the port can give `SwapEvidence`. The watchdog reads it every
   `ABSENT_POLL_S`, and acts without any delay or wait. A stall counts in full here, because the recovery does not wait.
10. A successful recovery consumes its event, as it does for pciehp (pciehp_ignore_dpc_link_change). So does a reading
    of a working card. Both count only until the link drops again.

Decisions outside the tables
----------------------------
Who judges a card:

- Hotplug judges every protected slot, except under a hold or a reset (`card_verdict.judge_card`). It hands a slot over
  as soon as the wait is over.
- The watchdog judges a card that may carry a disk of the host. It judges any other only if its slot is empty.
  It reads the card once more just before the hand-over (`watch.SlotWatch`).
- A hand-over that is to keep a card judges it from the start. One that is to replace a card judges it again only if the
  symptom has changed, or a recovery has begun (`judge.CardJudge`). It never does so if hotplug has seen a swap, a pull
  by the pins, or a card that is only partly configured (`protected_slot._hand_over_for_removal`).
- The close of a hold or reset replaces a card from one reading, if it is another one or none of its functions responds.
  The lease has already waited for that card (`recovery._close`).

What an observer knows:

- The kernel is recovering a slot if the kernel service has a lease on it, or the fabric sees that
  (`card_verdict._find_recovery`). The watchdog and the hand-over have only the kernel's threads.
- `reading.classify_card` chooses the kind of a card, on which most delays depend.
"""

from enum import Enum, Flag, auto
from math import inf
from typing import Final, NamedTuple

from holdfast.shared.decisions.tables import DecisionRow, DecisionTable, when

from .reading import CardKind, Recovery, Symptom

SETTLE_S: Final = 0.3  # firmware may release a port before it notifies the kernel, and one recovery may follow another
RESPONSE_S: Final = 1.1  # PCIe r6.2 §6.6.1: from link-up until a card completes a request
LINK_RECOVERY_S: Final = 4.0  # pciehp waits this long for DPC (pci_dpc_recovered), which includes retraining a link
DRIVER_RESET_S: Final = 6.0  # XRT waits 1 s for the link, and then up to 5 s for its card
READY_S: Final = 60.0  # the kernel repeats a request for this long (PCIE_RESET_READY_POLL_MS)
MAX_UNATTRIBUTED_WAIT_S: Final = 120.0  # enough for two recoveries in which the kernel waits READY_S
SERVICES_TURN_S: Final = 6.0  # for the services to act on a card, or to order the watchdog to wait (row W12)
UNJUDGED_RESET_S: Final = 15.0  # a slot returns to pciehp about 10 s after hotplug has failed
SLOT_ABOVE_S: Final = 2.0  # enough for the slot above to reach its verdict on a swap, and to be handed over

MAX_GAP_S: Final = 1.0  # the longest time between two readings that is not a stall
# A recovery keeps the link up for 100 ms before its first request (§6.6.1). A link that bounces is up for less.
ABSENT_POLL_S: Final = 0.02
FLAPPING_S: Final = 5.0
MAX_EMPTY_RELEASES: Final = 3  # of a working card, in a row: an error above may interrupt the training of its link

# A second stage resets and rebinds a function that a failed recovery has left unconfigured, because its driver has no
# error handlers. A card with only these drivers never gets one.
DRIVERS_WITHOUT_SECOND_STAGE: Final = frozenset({"nvme"})


# --- The verdict ---


class CardVerdict(Enum):
    """What has become of a card."""

    KEEP = auto()
    RECOVERING = auto()
    MAY_BE_RECOVERING = auto()
    LEFT = auto()
    FAILED = auto()
    SWAPPED = auto()

    @property
    def removes_card(self) -> bool:
        """Whether the card is removed once this verdict is final."""
        return self in {CardVerdict.LEFT, CardVerdict.FAILED, CardVerdict.SWAPPED}


class Plus(Flag):
    """The times that are added to the delay of a row."""

    NOTHING = 0
    GRACE = auto()  # HOLDFAST_REMOVAL_GRACE_S
    # The time for which the card was not ready. pci_dev_wait() doubles its pause, so the kernel may restore a card as
    # late again as it became ready.
    UNREADY_TIME = auto()


class Ruling(NamedTuple):
    """A verdict, and the time for which the symptom must last."""

    verdict: CardVerdict
    delay_s: float = inf
    plus: Plus = Plus.NOTHING


class SwapEvidence(Enum):
    """The evidence that a drive was swapped while its link was held down."""

    NONE = auto()
    RETURNED = auto()  # presence has dropped and returned, which in-band presence cannot do without a link
    # The link was held down for LINK_RECOVERY_S and the grace, and presence has dropped. In-band presence hides a swap.
    AMBIGUOUS = auto()


class CardConditions(NamedTuple):
    """The inputs of `CARD_TABLE`. Those from `may_have_worked` on come from earlier readings."""

    symptom: Symptom
    recovery: Recovery
    has_event: bool = True
    kind: CardKind = CardKind.DISK
    is_hotplug_disabled: bool = False  # as in `CardReading`
    # Since the latched event, the card has worked or the kernel has run a recovery, and the link has stayed up.
    may_have_worked: bool = False
    is_event_consumed: bool = False  # rule 10
    has_lost_link: bool = False  # while the kernel was idle
    is_empty_since_release: bool = False  # a recovery has released the port, and no link or presence has followed
    # Recoveries follow each other without link or presence: for LINK_RECOVERY_S, with more than MAX_EMPTY_RELEASES
    # releases in that time, or else for MAX_UNATTRIBUTED_WAIT_S.
    stays_unseen: bool = False
    swap: SwapEvidence = SwapEvidence.NONE


_GONE: Final = frozenset({Symptom.PULLED, Symptom.ABSENT})
_NOT_GONE: Final = frozenset(Symptom) - _GONE
_FAULTS_WITH_LINK: Final = frozenset({Symptom.OTHER_CARD, Symptom.UNCONFIGURED, Symptom.NOT_READY, Symptom.SILENT})
_NOT_PULLED: Final = frozenset(Symptom) - {Symptom.PULLED}
_NO_FAULT: Final = frozenset({Symptom.WORKING, Symptom.NOT_READ})

_NO_SWAP: Final = when(swap=SwapEvidence.NONE)
_BUSY: Final = _NO_SWAP | when(recovery={Recovery.POSSIBLE, Recovery.RUNNING})
_NO_RECOVERY: Final = _NO_SWAP | when(recovery={Recovery.NONE, Recovery.OUTWAITED})
_IDLE: Final = _NO_RECOVERY | when(is_hotplug_disabled=False)
_AFTER_EVENT: Final = _IDLE | when(has_event=True)
_DISK: Final = when(kind=CardKind.DISK)
_NO_DISK: Final = when(kind={CardKind.ADAPTER, CardKind.ACCELERATOR})
_ACCELERATOR: Final = when(kind=CardKind.ACCELERATOR)
_NO_ACCELERATOR: Final = when(kind={CardKind.DISK, CardKind.ADAPTER})

# A row matches if all of its cells do: `|` joins cells. Events name these rows, so a row keeps its name.
CARD_TABLE: Final = DecisionTable[CardConditions, Ruling](
    CardConditions,
    # Pins do not depend on the link, so nothing else can explain this.
    DecisionRow("K1", when(symptom=Symptom.PULLED),
        Ruling(CardVerdict.LEFT, 0.0), "the card was removed"),

    # --- A drive that may have been swapped (rule 9) ---
    DecisionRow("K24", when(symptom=_NOT_PULLED, swap=SwapEvidence.RETURNED),
        Ruling(CardVerdict.SWAPPED, 0.0), "the drive was replaced or reseated while its link was held down"),
    # Nothing can show that it is the same drive, and pciehp gives it no more time either.
    DecisionRow("K25", when(symptom=_NOT_PULLED, swap=SwapEvidence.AMBIGUOUS),
        Ruling(CardVerdict.SWAPPED, 0.0), "a drive may have been swapped unseen during a long outage"),

    # --- During a recovery ---
    # A driver's callback may take any time.
    DecisionRow("K2", _NO_SWAP | when(symptom=_NOT_GONE, recovery=Recovery.RUNNING, stays_unseen=False),
        Ruling(CardVerdict.RECOVERING), "the kernel is recovering the port"),
    # Errors at other ports must not keep a dead card indefinitely. After this delay the recovery is OUTWAITED.
    DecisionRow("K3",
        _NO_SWAP | when(symptom=_NOT_GONE - {Symptom.WORKING}, recovery=Recovery.POSSIBLE, stays_unseen=False),
        Ruling(CardVerdict.MAY_BE_RECOVERING, MAX_UNATTRIBUTED_WAIT_S), "the kernel may be recovering the port"),
    DecisionRow("K18", _NO_SWAP | when(symptom=Symptom.WORKING, recovery=Recovery.POSSIBLE, stays_unseen=False),
        Ruling(CardVerdict.RECOVERING), "the kernel may be recovering the port"),
    # In-band presence may be clear while the link trains. But the kernel may wait a minute for a card that was pulled.
    DecisionRow("K5", _BUSY | when(symptom=Symptom.ABSENT, stays_unseen=False),
        Ruling(CardVerdict.LEFT, LINK_RECOVERY_S), "the card was removed"),
    # Each recovery restarts the delay of K5, and a driver that accesses a pulled card can cause them without end.
    DecisionRow("K19", _BUSY | when(symptom=_NOT_PULLED, stays_unseen=True),
        Ruling(CardVerdict.LEFT, 0.0), "no recovery has found a card"),

    # --- Another program has disabled the hotplug interrupt, as a vendor's script does for its reset ---
    # pciehp would wait for ever. But the program may have died, and I/O may be waiting.
    DecisionRow("K26", _NO_RECOVERY | when(symptom=_NOT_PULLED - _NO_FAULT, is_hotplug_disabled=True, has_event=True),
        Ruling(CardVerdict.FAILED, READY_S, Plus.GRACE), "the card has not returned from another program's reset"),
    DecisionRow("K27", _NO_RECOVERY | when(symptom=_NOT_PULLED - _NO_FAULT, is_hotplug_disabled=True, has_event=False),
        Ruling(CardVerdict.KEEP), "another program has disabled hotplug, and has cleared the event"),

    # --- The link is down ---
    # A containment precedes its recovery, for which pciehp waits as long.
    DecisionRow("K4", _IDLE | when(symptom=Symptom.HELD_DOWN),
        Ruling(CardVerdict.FAILED, LINK_RECOVERY_S, Plus.GRACE),
        "the link stays down and the kernel is not recovering the port"),
    # Its driver may have reset the bus, and in-band presence may be clear while the link trains.
    DecisionRow("K6", _IDLE | _ACCELERATOR | when(symptom=Symptom.ABSENT, is_empty_since_release=False),
        Ruling(CardVerdict.LEFT, LINK_RECOVERY_S), "the card was removed"),
    # The recovery has ended without a link, so it has failed. That takes the kernel at least this long.
    DecisionRow("K23", _IDLE | _ACCELERATOR | when(symptom=Symptom.ABSENT, is_empty_since_release=True),
        Ruling(CardVerdict.LEFT, RESPONSE_S), "the card was removed"),
    # Neither the kernel nor such a card's driver is resetting the link, so pciehp would remove it at once too.
    DecisionRow("K7", _IDLE | _NO_ACCELERATOR | when(symptom=Symptom.ABSENT),
        Ruling(CardVerdict.LEFT, 0.0), "the card was removed"),
    # Its driver may have reset the bus.
    DecisionRow("K8", _IDLE | _ACCELERATOR | when(symptom=Symptom.LINK_DOWN),
        Ruling(CardVerdict.FAILED, DRIVER_RESET_S, Plus.GRACE), "the link is down"),
    # A recovery may be about to begin. The same holds for K12 and K14.
    DecisionRow("K9", _IDLE | _NO_ACCELERATOR | when(symptom=Symptom.LINK_DOWN),
        Ruling(CardVerdict.FAILED, SETTLE_S, Plus.GRACE), "the link is down"),

    # --- The link is up ---
    DecisionRow("K10", _NO_RECOVERY | when(symptom=_NO_FAULT),
        Ruling(CardVerdict.KEEP), "the same device responds"),
    # pciehp would not act either. The card is left to its driver.
    DecisionRow("K11", _IDLE | when(symptom=_FAULTS_WITH_LINK, has_event=False),
        Ruling(CardVerdict.KEEP), "no hotplug event is pending"),
    DecisionRow("K12", _AFTER_EVENT | when(symptom=Symptom.OTHER_CARD),
        Ruling(CardVerdict.SWAPPED, SETTLE_S, Plus.GRACE), "the card was replaced or reseated"),
    # Its driver may have reset the bus, and then restores the card.
    DecisionRow("K13", _AFTER_EVENT | _ACCELERATOR | when(symptom=Symptom.UNCONFIGURED),
        Ruling(CardVerdict.FAILED, DRIVER_RESET_S, Plus.GRACE | Plus.UNREADY_TIME), "the card was reset or reseated"),
    DecisionRow("K14", _AFTER_EVENT | _NO_ACCELERATOR | when(symptom=Symptom.UNCONFIGURED),
        Ruling(CardVerdict.FAILED, SETTLE_S, Plus.GRACE | Plus.UNREADY_TIME), "the card was reset or reseated"),
    # A card that returns Request Retry Status is alive, and the kernel may be waiting to restore it.
    DecisionRow("K15", _AFTER_EVENT | _NO_DISK | when(symptom=Symptom.NOT_READY),
        Ruling(CardVerdict.FAILED, READY_S, Plus.GRACE), "the card does not become ready"),
    DecisionRow("K20", _AFTER_EVENT | _DISK | when(symptom=Symptom.NOT_READY, has_lost_link=False),
        Ruling(CardVerdict.FAILED, READY_S, Plus.GRACE), "the card does not become ready"),
    # No recovery explains the link drop, so nothing is going to restore the disk.
    DecisionRow("K21", _AFTER_EVENT | _DISK | when(symptom=Symptom.NOT_READY, has_lost_link=True),
        Ruling(CardVerdict.FAILED, RESPONSE_S, Plus.GRACE), "the card does not become ready"),
    # I/O is waiting, so a disk gets only the time that the specification allows.
    DecisionRow("K16", _AFTER_EVENT | _DISK | when(symptom=Symptom.SILENT, may_have_worked=False),
        Ruling(CardVerdict.FAILED, RESPONSE_S, Plus.GRACE), "the card does not respond"),
    # The old event may hide a new one, but it is more likely that the driver is resetting the disk. nvme may do so
    # right after a recovery, before any reading has shown that the disk works.
    DecisionRow("K22", _AFTER_EVENT | _DISK | when(symptom=Symptom.SILENT, may_have_worked=True),
        Ruling(CardVerdict.FAILED, DRIVER_RESET_S, Plus.GRACE), "the card does not respond"),
    # Its driver may be restarting its firmware, as bnxt_en does.
    DecisionRow("K17", _AFTER_EVENT | _NO_DISK | when(symptom=Symptom.SILENT, is_event_consumed=False),
        Ruling(CardVerdict.FAILED, DRIVER_RESET_S, Plus.GRACE), "the card does not respond"),
    # pciehp would have no event any more, as in K11 (test_p3_a_silent_card_is_left_to_its_driver_after_a_recovery).
    DecisionRow("K29", _AFTER_EVENT | _NO_DISK | when(symptom=Symptom.SILENT, is_event_consumed=True),
        Ruling(CardVerdict.KEEP), "the link has recovered, so the silent card is left to its driver"),
)  # fmt: skip


# --- The wait after a final verdict ---


class Observer(Enum):
    """The process that has reached a verdict."""

    HOTPLUG = auto()
    WATCHDOG = auto()
    LONE_WATCHDOG = auto()  # the fabric is late
    BACKUP_WATCHDOG = auto()  # the card carries no disk, and the services are not late
    HAND_OVER = auto()  # one that was asked to keep the card


class Since(Enum):
    """The moment from which a wait counts."""

    SYMPTOM = auto()
    VERDICT = auto()
    LEASE = auto()  # the end of the slot's last lease, or the start of its protection
    LEASE_OR_RECOVERY = auto()  # or the end of its last recovery, if that is later


class Wait(NamedTuple):
    """For how long an observer leaves a card in place. An infinite wait ends when another row applies."""

    seconds: float = 0.0
    since: Since = Since.VERDICT


class WaitConditions(NamedTuple):
    """The inputs of `WAIT_TABLE`."""

    observer: Observer
    symptom: Symptom
    may_get_second_stage: bool = False
    has_event_above: bool = False  # a hotplug slot above has a latched event
    awaits_second_stage: bool = False  # the same card, whose recovery has failed within HOLDFAST_ALLOWED_S


_REPAIRABLE: Final = frozenset({Symptom.UNCONFIGURED, Symptom.OTHER_CARD})
# Hotplug hands such a card over even under the lease of a recovery, and before any other work.
URGENT_SYMPTOMS: Final = _GONE | {Symptom.HELD_DOWN}
_HOTPLUG_CAN_WAIT: Final = when(observer=Observer.HOTPLUG, symptom=frozenset(Symptom) - URGENT_SYMPTOMS)
_MAY_BE_REPAIRED: Final = when(observer=Observer.WATCHDOG, may_get_second_stage=True)

WAIT_TABLE: Final = DecisionTable[WaitConditions, Wait](
    WaitConditions,
    DecisionRow("W1", when(observer={Observer.WATCHDOG, Observer.LONE_WATCHDOG}, symptom=_GONE),
        Wait(SETTLE_S, Since.SYMPTOM), "the services get the first chance, because they also record the removal"),
    DecisionRow("W2", when(observer=Observer.WATCHDOG, symptom=_REPAIRABLE, may_get_second_stage=False),
        Wait(SERVICES_TURN_S, Since.LEASE), "after a hold, the services enumerate the card without a power cycle"),
    DecisionRow("W3", _MAY_BE_REPAIRED | when(symptom=_REPAIRABLE, awaits_second_stage=False),
        Wait(SERVICES_TURN_S, Since.LEASE_OR_RECOVERY), "the services may also run a second stage"),
    DecisionRow("W12", _MAY_BE_REPAIRED | when(symptom=_REPAIRABLE, awaits_second_stage=True),
        Wait(inf), "the lease of a second stage may yet come, as in row W7"),
    DecisionRow("W4", when(observer=Observer.WATCHDOG, symptom=_NOT_GONE - _REPAIRABLE),
        Wait(), "the services could do no better"),
    DecisionRow("W5", when(observer=Observer.LONE_WATCHDOG, symptom=_NOT_GONE),
        Wait(), "the services cannot act"),
    DecisionRow("W13", when(observer=Observer.BACKUP_WATCHDOG, symptom=_GONE),
        Wait(SERVICES_TURN_S, Since.SYMPTOM), "hotplug cannot prove a pull while NATS loses its readings"),
    DecisionRow("W14", when(observer=Observer.BACKUP_WATCHDOG, symptom=_NOT_GONE),
        Wait(inf), "no I/O is waiting, and hotplug knows more about the card"),

    DecisionRow("W6", when(observer=Observer.HOTPLUG, symptom=URGENT_SYMPTOMS),
        Wait(), "neither a second stage nor a slot above can bring the card back"),
    # This row applies until that lease opens, and for at most HOLDFAST_ALLOWED_S after the recovery has failed.
    DecisionRow("W7", _HOTPLUG_CAN_WAIT | when(may_get_second_stage=True),
        Wait(inf), "the lease of a second stage may yet come"),
    DecisionRow("W8", _HOTPLUG_CAN_WAIT | when(may_get_second_stage=False, has_event_above=True),
        Wait(SLOT_ABOVE_S, Since.VERDICT), "if the switch above was swapped, this card is replaced with it"),
    DecisionRow("W9", _HOTPLUG_CAN_WAIT | when(may_get_second_stage=False, has_event_above=False),
        Wait(), "no other actor is responsible for the card"),

    # pciehp gets the slot with its card, and decides about it as it would have without Holdfast.
    DecisionRow("W10", when(observer=Observer.HAND_OVER, symptom=Symptom.HELD_DOWN),
        Wait(inf), "only the program or firmware that holds the link down may release it"),
    DecisionRow("W11", when(observer=Observer.HAND_OVER, symptom=frozenset(Symptom) - {Symptom.HELD_DOWN}),
        Wait(), "the bind discards the event, so pciehp would never act on it"),
)  # fmt: skip
