"""Encodes and decodes messages. Malformed data always raises a typed error."""

from __future__ import annotations

from functools import cached_property
from typing import Any

import msgspec

from nokv.errors import BY_CODE, BadRequest, NokvError, Remedy, Unavailable, from_wire
from nokv.types.commands import COMMAND_FORMAT, Command
from nokv.types.formats import FIRST_STATE_FORMAT, encode_at, needed_format
from nokv.types.limits import COMMAND_BYTES_MAX
from nokv.types.reads import ReadValue
from nokv.types.results import ErrorFields, Result, ResultValue, StoredResult
from nokv.wire import legacy_errors

_encoder = msgspec.msgpack.Encoder()
encode = _encoder.encode


class Codec[T]:
    """Encodes and decodes one message type. `decode` raises `error` for malformed data."""

    def __init__(self, kind: Any, name: str, error: type[NokvError] = BadRequest) -> None:  # noqa: ANN401  a union type
        self._kind = kind
        self._name = name
        self._error = error

    @cached_property
    def _decoder(self) -> msgspec.msgpack.Decoder[T]:
        """Build the decoder at first use: that takes milliseconds, and a client needs only some."""
        return msgspec.msgpack.Decoder(self._kind)

    def encode(self, value: T) -> bytes:
        """Return the MessagePack bytes of `value`."""
        return _encoder.encode(value)

    def decode(self, data: bytes | memoryview) -> T:
        """Decode a message; raise the codec's error class if it is malformed.

        msgspec raises RecursionError for deep nesting, even in skipped fields.
        """
        try:
            return self._decoder.decode(data)
        except (msgspec.DecodeError, RecursionError, UnicodeDecodeError, OverflowError) as error:
            message = f"not a valid {self._name}: {error}"
            raise self._error(message) from None


command_codec: Codec[Command] = Codec(Command, "command")
result_codec: Codec[Result] = Codec(Result, "result")
read_value_codec: Codec[ReadValue] = Codec(ReadValue, "read reply")


def encode_command(command: Command) -> bytes:
    """Encode a command. The caller asserts that the result fits COMMAND_BYTES_MAX.

    Omits newer fields that the command does not use, because older nodes refuse them.
    """
    return encode_at(command, needed_format(command))


def decode_command(data: bytes | memoryview) -> Command:
    """Decode a command strictly: unknown fields and formats raise BadRequest."""
    if len(data) > COMMAND_BYTES_MAX:
        message = f"a command of {len(data)} bytes; the limit is {COMMAND_BYTES_MAX}"
        raise BadRequest(message)
    command = command_codec.decode(data)
    if command.format != COMMAND_FORMAT:
        message = f"command format {command.format}; this node speaks {COMMAND_FORMAT}"
        raise BadRequest(message, hint="upgrade the older side")
    return command


def encode_success(
    version: int, value: ResultValue, state_format: int = FIRST_STATE_FORMAT
) -> bytes:
    """Encode a successful result. Results are part of the state, so they use its format."""
    return encode_at(StoredResult(version, 0, "", "", value), state_format)


def encode_failure(version: int, error: NokvError) -> bytes:
    """Encode a failed result for the client, which adds the default hint of the error's class."""
    return _encoder.encode(Result(version, error.code, *_texts(error), None, fields_of(error)))


def encode_text(version: int, error: NokvError) -> bytes:
    """Encode a failed result as state format 1 stores it: with its text."""
    return _encoder.encode(StoredResult(version, error.code, *_texts(error)))


def encode_code(version: int, error: NokvError) -> bytes:
    """Encode a failed result as later state formats store it: without its text."""
    return _encoder.encode(StoredResult(version, error.code))


def add_text(result: bytes) -> bytes:
    """Return a result for the client. A failure without text gets the default text of its class."""
    found = result_codec.decode(result)
    if not found.code or found.message:
        return result
    return encode_text(found.version, BY_CODE[found.code]())


def fields_of(error: NokvError) -> ErrorFields:
    """Return the fields of an error for the wire."""
    remedy = error.own_hint.name if isinstance(error.own_hint, Remedy) else ""
    paths = tuple(map(_sendable, error.paths))
    return ErrorFields(paths, error.operation, error.predicate, remedy, error.cached_locks)


def decode_error(code: int, message: str, hint: str, fields: ErrorFields | None) -> NokvError:
    """Return the error that a node has sent. To its user, a change is one step without a number."""
    fields = fields or legacy_errors.error_fields(message, hint)
    message = message.removeprefix(_position(fields.operation))
    error = from_wire(code, message, Remedy.__members__.get(fields.remedy, hint))
    error.paths, error.operation, error.predicate = fields.paths, fields.operation, fields.predicate
    return error


def expect[T](value: object, kind: type[T]) -> T:
    """Return `value` after checking its type.

    Raises:
        Unavailable: the node returned another type.
    """
    if not isinstance(value, kind):
        message = f"a node answered with {type(value).__name__} instead of {kind.__name__}"
        raise Unavailable(message)
    return value


def checked(result: Result) -> Result:
    """Return a successful result, or raise the error of a failed one."""
    if result.code:
        raise failure_of(result)
    return result


def failure_of(result: Result) -> NokvError:
    """Return the error of a failed command."""
    return decode_error(result.code, result.message, result.hint, result.fields)


def _texts(error: NokvError) -> tuple[str, str]:
    return _position(error.operation) + _sendable(error.message), _sendable(error.own_hint)


def _position(operation: int | None) -> str:
    """Return the beginning of a message, from which released clients take the operation."""
    return "" if operation is None else f"operation {operation}: "


def _sendable(text: str) -> str:
    """Replace lone surrogates, which a file name may contain but UTF-8 does not allow."""
    return text.encode("utf-8", "backslashreplace").decode()
