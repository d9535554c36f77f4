"""Diagnose the kernel log for the kernel service, which runs as root and therefore does not load the diagnosis."""

from functools import cached_property

import msgspec

from holdfast.shared.diagnosis.live import MAX_CPU_SHARE, LiveDiagnosis
from holdfast.shared.protocol.log_diagnosis import DiagnoseLog, LogDiagnosed, LogEpisode
from holdfast.shared.runtime import Actor, Request, cpu_time_s

from .port_actor import STOPPING_REFUSAL


class DiagnosisActor(Actor[Request]):
    """Answers the `DiagnoseLog` requests of one host."""

    def __init__(self, host: str) -> None:
        super().__init__(f"diagnosis of {host}")

    @cached_property
    def _diagnosis(self) -> LiveDiagnosis:
        """Created on demand, because its compiled patterns take megabytes."""
        return LiveDiagnosis(kernel_drives_ports=True)

    async def on_start(self) -> None:
        """Do nothing: each request contains all state."""

    async def receive(self, message: Request) -> None:
        """Reply with the findings, unless the sender has stopped waiting."""
        assert isinstance(message.message, DiagnoseLog)
        if message.is_expired:
            return
        started = cpu_time_s()
        try:
            reply = self._diagnosis.diagnose_request(message.message)
        except Exception:  # the sender would repeat these lines forever, and never send later ones
            await message.respond(LogDiagnosed(line_count=len(message.message.lines), episode=LogEpisode()))
            raise
        await message.respond(msgspec.structs.replace(reply, pause_s=(cpu_time_s() - started) / MAX_CPU_SHARE))

    async def refuse_message(self, message: Request) -> None:
        """Refuse a request because the coordinator is stopping."""
        await message.respond(STOPPING_REFUSAL)
