"""Bytes and messages: msgpack between services, JSON for people. The first byte tells which (`{` is JSON)."""

from collections.abc import Hashable, Iterator
from enum import StrEnum
from functools import cache, lru_cache
from typing import Any, Final, TypeGuard, TypeVar, cast, get_args

import msgspec

from shared.pcie import Address, AddressError
from shared.spelling import unknown_name

from ._base import VERSION, Message

_JSON_OPEN: Final = b"{"
_JSON_BLANKS: Final = b" \t\r\n"

M = TypeVar("M")


class ProtocolError(ValueError):
    """Bytes that are not the message expected. The text names the field."""


class VersionError(ProtocolError):
    """A message of a version that this side does not speak."""


class _Envelope(msgspec.Struct):
    v: int = VERSION


def _encode_foreign(value: Any) -> Any:
    if isinstance(value, Address):
        return str(value)
    raise NotImplementedError(f"{type(value).__name__} cannot be sent over NATS")


def _decode_foreign(kind: type, value: Any) -> Any:
    if kind is Address:
        if not isinstance(value, str):
            raise AddressError(f"{value!r} is not a PCI address; write it as lspci does, for example 0000:3b:00.0")
        return Address.parse(value)
    raise NotImplementedError(f"{kind.__name__} cannot be sent over NATS")


_TO_MSGPACK: Final = msgspec.msgpack.Encoder(enc_hook=_encode_foreign)
_TO_JSON: Final = msgspec.json.Encoder(enc_hook=_encode_foreign)


def is_json(data: bytes) -> bool:
    """Tell whether the sender wrote JSON, and so expects JSON back."""
    return data.lstrip(_JSON_BLANKS)[:1] == _JSON_OPEN


def encode(message: Message, *, as_json: bool = False) -> bytes:
    """Return the message as msgpack, or as JSON for a person."""
    return _TO_JSON.encode(message) if as_json else _TO_MSGPACK.encode(message)


@lru_cache(maxsize=256)
def _decoders(kind: Hashable) -> tuple[msgspec.msgpack.Decoder[Any], msgspec.json.Decoder[Any]]:
    return (
        msgspec.msgpack.Decoder(cast("Any", kind), dec_hook=_decode_foreign),
        msgspec.json.Decoder(cast("Any", kind), dec_hook=_decode_foreign),
    )


_VERSION_DECODERS: Final = (msgspec.msgpack.Decoder(_Envelope), msgspec.json.Decoder(_Envelope))


def _is_message(kind: Any) -> TypeGuard[type[Message]]:
    """Return whether `kind` is one message type. Unions are replies and records, which only services write."""
    return isinstance(kind, type) and issubclass(kind, Message)


def _checked(given: dict[str, Any], kind: type[Message]) -> dict[str, Any]:
    """Return the fields with aliases replaced. Raises ProtocolError for an unknown field name or enum value."""
    try:
        given = kind.canonical_fields(given)
    except ValueError as error:
        raise ProtocolError(str(error)) from error
    fields = _field_types(kind)
    for name, value in given.items():
        if name not in fields and name != kind.__struct_config__.tag_field:
            raise ProtocolError(unknown_name("field", name, fields))
        for enum in _enums_in(fields.get(name)):
            for item in value if isinstance(value, list | tuple) else (value,):
                _check_value(name, item, enum)
    return given


@cache
def _field_types(kind: type[Message]) -> dict[str, Any]:
    return {field.encode_name: field.type for field in msgspec.structs.fields(kind)}


def _enums_in(annotation: Any) -> Iterator[type[StrEnum]]:
    if isinstance(annotation, type) and issubclass(annotation, StrEnum):
        yield annotation
    for argument in get_args(annotation):
        yield from _enums_in(argument)


def _check_value(field: str, value: object, enum: type[StrEnum]) -> None:
    if isinstance(value, str):
        try:
            enum(value)
        except ValueError as error:
            raise ProtocolError(f"`{field}`: {unknown_name('value', value, tuple(enum))}") from error


def decode(data: bytes, kind: type[M] | Any, *, strict: bool = False) -> M:
    """Decode a message of `kind`, a Message class or a union of them.

    Unknown fields in msgpack are ignored, because the sender may be of a later release. In JSON, and with `strict`, they
    are errors: a mistyped option must not run the request without it.

    Raises VersionError for an unknown version, and ProtocolError for any other fault.
    """
    which = 1 if is_json(data) else 0
    key: Any = kind  # types and unions of types hash; the checker cannot know
    form = "JSON" if which else "msgpack"
    try:
        version = _VERSION_DECODERS[which].decode(data).v
        if version != VERSION:
            raise VersionError(f"message version {version} is not supported; send version {VERSION}")
        if _is_message(kind) and (which or strict or kind.always_strict):
            codec: Any = msgspec.json if which else msgspec.msgpack
            given = codec.decode(data, type=dict[str, Any])
            if (fields := _checked(given, kind)) != given:
                data = codec.encode(fields)
        message: M = _decoders(key)[which].decode(data)
    except (msgspec.MsgspecError, AddressError, UnicodeDecodeError, RecursionError, OverflowError) as error:
        raise ProtocolError(f"not a valid {form} message: {error}") from error
    return message


def to_builtins(message: Any) -> Any:
    """Return the message as plain dicts, lists and strings, for logs and tables."""
    return msgspec.to_builtins(message, enc_hook=_encode_foreign)


def from_builtins(value: Any, kind: type[M]) -> M:
    """Turn plain dicts (from TOML, say) into `kind`. Raises ProtocolError with the path of the field at fault."""
    if isinstance(value, dict) and _is_message(kind):
        value = _checked(value, kind)
    try:
        return msgspec.convert(value, kind, dec_hook=_decode_foreign)
    except (msgspec.ValidationError, AddressError) as error:
        raise ProtocolError(str(error)) from error
