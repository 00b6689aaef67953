"""The types with which `dfs.csi.messages` declares protobuf messages."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Annotated, NamedTuple, TypedDict

Int32 = Annotated[int, "int32"]
SPEC_NAMES: dict[type, str] = {}  # filled by `spec_name`


def spec_name[T](name: str) -> Callable[[type[T]], type[T]]:
    """Give a message another name than that of its class. A nested one follows its outer one."""

    def record(message: type[T]) -> type[T]:
        SPEC_NAMES[message] = name
        return message

    return record


class OneOf(NamedTuple):
    """Marks the fields of a message of which at most one is set."""

    name: str


class ReceivedMessage(ABC):
    """The interface of a protobuf object. A field that was not sent has its empty value."""

    @abstractmethod
    def HasField(self, field: str) -> bool:  # noqa: N802 - protobuf's name
        """Whether a nested message was sent."""

    @abstractmethod
    def WhichOneof(self, group: str) -> str | None:  # noqa: N802 - protobuf's name
        """Return the name of the field of a `OneOf` that was sent."""


class ReceivedAs[T](ReceivedMessage):
    """A part of a request that responses have too; `dfs.csi.protocol.text_fields` reads it."""


@spec_name("google.protobuf.BoolValue")
class BoolValue(TypedDict):
    """A boolean whose absence differs from false."""

    value: bool


@spec_name("google.protobuf.Int64Value")
class Int64Value(TypedDict):
    """An integer whose absence differs from 0."""

    value: int


@spec_name("google.protobuf.Timestamp")
class ProtobufTimestamp(TypedDict):
    """A time since the Unix epoch."""

    seconds: int
    nanos: int
