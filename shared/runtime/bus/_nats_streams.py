"""Make sure that Holdfast's two JetStream streams exist. Existing ones are accepted as they are.

Each stream is looked up before it is created. A lookup needs only the stream's own leader and is open to every user,
while creation needs the cluster's leader and a privileged user. The `holdfast` command therefore never creates streams:
it would use the wrong number of replicas, or create them on a server that has no Holdfast.

If an earlier release created the event stream, the subjects of newer event types are added to it. Stored messages are
not touched.
"""

import asyncio
from contextlib import suppress
from typing import Final

import nats.js.errors
from nats.js import JetStreamContext, api

from holdfast.shared.protocol import subjects
from holdfast.shared.protocol.subjects import matches
from holdfast.shared.runtime._library_log import library_log
from holdfast.shared.runtime._settings import Settings
from holdfast.shared.runtime._tasks import cancel_and_wait

from ._bus import BusError, BusUnreachable, NotPermitted
from ._nats_client import PatchedNatsClient
from ._nats_errors import (
    INSUFFICIENT_STORAGE_CODE,
    NOT_CLUSTERED_ERROR_CODE,
    STREAM_NAME_IN_USE,
    STREAM_NOT_FOUND,
    translate_errors,
)

DUPLICATE_WINDOW_S: Final = 600.0  # an event that is resent within this time is not stored twice
_ALL_SUBJECTS: Final = (">",)  # so that each event is matched against one pattern, not one per type
_DAY_S: Final = 86_400.0
BUCKET_STREAM_NAME: Final = f"KV_{subjects.KV_BUCKET_NAME}"
_MIN_SERVER_VERSION: Final = (2, 11)  # the first with Nats-Expected-Last-Subject-Sequence-Subject


_STREAM_CONFIGS: Final = {
    subjects.EVENT_STREAM_NAME: api.StreamConfig(
        description="Holdfast: every fact, the audit log",
        subjects=list(subjects.EVENT_SUBJECTS),
        storage=api.StorageType.FILE,
        discard=api.DiscardPolicy.OLD,
        duplicate_window=DUPLICATE_WINDOW_S,
        deny_delete=True,
        deny_purge=True,
        allow_direct=True,
    ),
    BUCKET_STREAM_NAME: api.StreamConfig(
        description="Holdfast: ownership, recovery journals, the registry of devices",
        subjects=[f"{subjects.KV_SUBJECT_PREFIX}>"],
        storage=api.StorageType.FILE,
        max_msgs_per_subject=1,
        discard=api.DiscardPolicy.NEW,
        # With roll-ups, a user who may write one record could erase all others with a header.
        allow_rollup_hdrs=False,
        deny_delete=True,
        deny_purge=True,
        allow_direct=False,
    ),
}
# The settings that protect the streams from users who may publish to them, and the option that restores each.
_PROTECTIVE_STREAM_SETTINGS: Final = {
    "allow_rollup_hdrs": "--no-allow-rollup",
    "deny_delete": "--deny-delete",
    "deny_purge": "--deny-purge",
    "max_msgs_per_subject": "--max-msgs-per-subject={wanted}",
    "republish": "--no-republish",  # the server would forward stored messages to any subject
    "sources": "--interactive",  # messages of other streams would be stored here
    "mirror": "--interactive",
}


class StreamManager:
    """Ensures that the event stream and the bucket exist, again after each reconnect in case NATS lost them."""

    def __init__(
        self, client: PatchedNatsClient, jetstream: JetStreamContext, settings: Settings, *, create_streams: bool
    ) -> None:
        """Take replicas and limits from `settings`. Without `create_streams`, a missing stream is an error."""
        self.client = client
        self.jetstream = jetstream
        self._replicas = settings.replicas
        self._event_stream_limits = _get_event_stream_limits(settings)
        self._create_streams = create_streams
        self._check_task: asyncio.Task[None] | None = None
        self._checked_at_reconnects: int | None = None  # the reconnect count at the last successful check
        self._warned_settings: set[tuple[str, str]] = set()  # (stream, setting)
        self._stored_subjects: tuple[str, ...] = _ALL_SUBJECTS  # of the event stream
        self.clustered = True  # assumed until known
        self.is_hub = False
        self.has_limited_key = False  # the hub then describes the history of a host in place of its event stream

    async def ensure_exist(self) -> None:
        """Create any missing stream; other services may do so concurrently. Raises BusError, to be retried.

        Concurrent callers share one check. If they took turns, a heartbeat would queue behind all of them while a
        cluster has no leader, and arrive too late.
        """
        if self._checked_at_reconnects == self._reconnect_count:
            return
        if self._check_task is None or self._check_task.done():
            self._check_task = asyncio.create_task(self._check_streams(), name="streams")
            self._check_task.add_done_callback(_retrieve_exception)
        await asyncio.shield(self._check_task)

    def require_recheck(self) -> None:
        """Check the streams again before their next use, because a reply suggested that one is missing."""
        self._checked_at_reconnects = None

    def stores_subject(self, subject: str) -> bool:
        """Return whether the event stream stores messages that are sent to this subject."""
        return any(matches(stored_subjects, subject) for stored_subjects in self._stored_subjects)

    async def close(self) -> None:
        """Cancel a check that is in progress."""
        if self._check_task is not None:
            await cancel_and_wait(self._check_task)

    @property
    def _reconnect_count(self) -> int:
        count: int = self.client.stats["reconnects"]
        return count

    async def _check_streams(self) -> None:
        reconnects = self._reconnect_count
        with translate_errors(self.client, "streams"):
            self._check_server_version()
        await self._check_stream(subjects.EVENT_STREAM_NAME)
        if not self.is_hub:  # a hub has no copy of the records
            await self._check_stream(BUCKET_STREAM_NAME)
        self._checked_at_reconnects = reconnects

    def _check_server_version(self) -> None:
        """Refuse a server that does not support `Nats-Expected-Last-Subject-Sequence-Subject`.

        Such a server would ignore the header and reject every journal write, even the owner's. A lease would then be
        taken over forever without any progress.
        """
        version = self.client.connected_server_version
        if (version.major, version.minor) < _MIN_SERVER_VERSION:
            needed = ".".join(map(str, _MIN_SERVER_VERSION))
            raise BusUnreachable(f"the NATS server is {version.major}.{version.minor}: {needed} or later is needed")

    async def _check_stream(self, stream: str) -> None:
        with translate_errors(self.client, f"stream {stream}"):
            try:
                info = await self.jetstream.stream_info(stream)
            except nats.js.errors.NotFoundError as error:
                if error.err_code != STREAM_NOT_FOUND:
                    raise
                info = await self._create_stream(stream)
        if stream == subjects.EVENT_STREAM_NAME:
            self.is_hub = subjects.HUB_METADATA_KEY in (info.config.metadata or {})
            self.has_limited_key = self.is_hub and info.config.name != stream
            self._stored_subjects = await self._add_missing_subjects(info.config)
            self.clustered = bool(info.cluster and info.cluster.name)
        if self._create_streams:
            self._warn_about_config(stream, info.config)

    async def _add_missing_subjects(self, config: api.StreamConfig) -> tuple[str, ...]:
        """Add the event subjects that an older stream lacks, and return the subjects that it stores.

        If NATS has users, no service may change a stream, so the fix is only logged.
        """
        stored_subjects = tuple(config.subjects or ())
        missing = tuple(
            subject
            for subject in subjects.EVENT_SUBJECTS
            if not any(matches(pattern, subject) for pattern in stored_subjects)
        )
        if not missing or not self._create_streams:
            return stored_subjects if missing else _ALL_SUBJECTS
        if set(stored_subjects) < set(subjects.EVENT_SUBJECTS):
            with suppress(NotPermitted), translate_errors(self.client, f"stream {subjects.EVENT_STREAM_NAME}"):
                await self.jetstream.update_stream(config.evolve(subjects=[*stored_subjects, *missing]))
                return _ALL_SUBJECTS
        if self._is_first_warning(subjects.EVENT_STREAM_NAME, "subjects"):
            fix = f"nats stream edit {subjects.EVENT_STREAM_NAME} --subjects '{','.join((*stored_subjects, *missing))}'"
            library_log.warning(
                "stream does not store all event types", stream=subjects.EVENT_STREAM_NAME, missing=missing, fix=fix
            )
        return stored_subjects

    async def _create_stream(self, stream: str) -> api.StreamInfo:
        if not self._create_streams:
            raise BusError(
                f"stream {stream} does not exist: no Holdfast service has connected to this server yet; "
                "on a hub, run `holdfast hub init`"
            )
        try:
            config = _STREAM_CONFIGS[stream].evolve(name=stream, num_replicas=self._replicas)
            if stream == subjects.EVENT_STREAM_NAME:
                config = config.evolve(**self._event_stream_limits)
            return await self.jetstream.add_stream(config)
        except nats.js.errors.APIError as error:
            if error.err_code == STREAM_NAME_IN_USE:  # another service created it first, with other replicas
                return await self.jetstream.stream_info(stream)
            if error.err_code == NOT_CLUSTERED_ERROR_CODE:
                raise BusError(
                    f"stream {stream} cannot have {self._replicas} replicas: this NATS server is not in a cluster. "
                    "Set HOLDFAST_REPLICAS=1, or name a cluster in HOLDFAST_NATS_URL"
                ) from error
            if error.err_code == INSUFFICIENT_STORAGE_CODE and stream == subjects.EVENT_STREAM_NAME:
                raise BusError(
                    f"stream {stream}: insufficient storage resources; "
                    "HOLDFAST_FACTS_MB must be from 8 to what is left of this NATS server's max_file_store"
                ) from error
            raise

    def _warn_about_config(self, stream: str, config: api.StreamConfig) -> None:
        """Log once each setting that differs from the expected one. Changing it is left to the operator."""
        replicas = config.num_replicas or 1
        if replicas != self._replicas and self._is_first_warning(stream, "num_replicas"):
            fix = f"nats stream edit {stream} --replicas {self._replicas}, or set HOLDFAST_REPLICAS={replicas}"
            library_log.warning(
                "stream has a different number of replicas",
                stream=stream,
                replicas=replicas,
                wanted=self._replicas,
                fix=fix,
            )
        if stream == subjects.EVENT_STREAM_NAME:
            self._warn_about_limits(config)
        for setting, option in _PROTECTIVE_STREAM_SETTINGS.items():
            value = getattr(config, setting) or None
            expected = getattr(_STREAM_CONFIGS[stream], setting) or None
            if value != expected and self._is_first_warning(stream, setting):
                fix = f"nats stream edit {stream} {option.format(wanted=expected)}"
                library_log.error("stream is not protected", stream=stream, setting=setting, found=str(value), fix=fix)

    def _warn_about_limits(self, config: api.StreamConfig) -> None:
        stream, wanted = subjects.EVENT_STREAM_NAME, self._event_stream_limits
        options = {
            "max_bytes": f"--keep-mb {wanted['max_bytes'] / (1 << 20):.0f}",
            "max_age": f"--keep-days {wanted['max_age'] / _DAY_S:.0f}",
        }
        defaults = _get_event_stream_limits(Settings())
        is_unlimited = max(config.max_bytes or 0, config.max_msgs or 0) <= 0  # an older stream may limit the count
        for limit, option in options.items():
            if limit == "max_bytes" and is_unlimited:
                problem = "stream has no size limit and may fill the disk"
            elif wanted[limit] > defaults[limit] and 0 < (getattr(config, limit) or 0) < wanted[limit]:
                problem = "stream has a lower limit than the setting, which applies only to a new stream"
            else:
                continue
            if self._is_first_warning(stream, limit):
                library_log.warning(problem, stream=stream, fix=f"holdfast history {option}")

    def _is_first_warning(self, stream: str, setting: str) -> bool:
        already_warned = (stream, setting) in self._warned_settings
        self._warned_settings.add((stream, setting))
        return not already_warned


def _get_event_stream_limits(settings: Settings) -> dict[str, float]:
    return {"max_bytes": settings.facts_mb << 20, "max_age": settings.facts_days * _DAY_S}


def _retrieve_exception(task: asyncio.Task[None]) -> None:
    """Mark the task's exception as retrieved, because all of its waiters may have been cancelled."""
    if not task.cancelled():
        task.exception()
