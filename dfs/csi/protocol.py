"""The protobuf classes for `dfs.csi.messages`, built at run time.

    CLASSES["ProbeResponse"](ready={"value": True}).SerializeToString()

Constructors take enum values by name.  Received messages have numbers, which `label` translates.
"""

from collections.abc import Iterator
from typing import Any

from google.protobuf import descriptor_pb2, timestamp_pb2, wrappers_pb2
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClassesForFiles

from dfs.csi.messages import ENUMS, MESSAGES, PACKAGE

_FILE = "dfs/csi.proto"
_Field = descriptor_pb2.FieldDescriptorProto
_SCALARS = {
    "string": _Field.TYPE_STRING,
    "int64": _Field.TYPE_INT64,
    "int32": _Field.TYPE_INT32,
    "bool": _Field.TYPE_BOOL,
}


def _lines(table: str) -> Iterator[tuple[str, str]]:
    for line in filter(None, table.splitlines()):
        name, _, rest = line.partition(":")
        yield name, rest.strip()


def _describe() -> Any:
    file = descriptor_pb2.FileDescriptorProto(name=_FILE, package=PACKAGE, syntax="proto3")
    known = (timestamp_pb2.DESCRIPTOR, wrappers_pb2.DESCRIPTOR)
    file.dependency.extend(one.name for one in known)
    enums = dict(_lines(ENUMS))
    found: dict[str, Any] = {}
    for name, fields in _lines(MESSAGES):  # an outer message precedes its nested messages
        outer, _, own = name.rpartition(".")
        message = found[outer].nested_type.add() if outer else file.message_type.add()
        message.name = own
        found[name] = message
        _fill(message, name, fields, enums)
    for name, values in enums.items():
        outer, _, own = name.rpartition(".")
        enum = found[outer].enum_type.add(name=own)
        for number, value in enumerate(values.split()):
            enum.value.add(name=value, number=number)
    return file


def _fill(message: Any, name: str, fields: str, enums: dict[str, str]) -> None:
    group, _, rest = fields.rpartition(") ")
    if group:
        message.oneof_decl.add(name=group.removeprefix("("))
    for number, text in enumerate(filter(None, rest.split(", ")), 1):
        kind, own = text.split()
        field = message.field.add(name=own, number=number, label=_Field.LABEL_OPTIONAL)
        if kind.startswith("|"):
            field.oneof_index = 0
        if kind.startswith("*"):
            field.label = _Field.LABEL_REPEATED
        kind = kind.lstrip("|*")
        if kind == "map":
            entry = message.nested_type.add(name=f"{own.title().replace('_', '')}Entry")
            entry.options.map_entry = True
            for place, part in enumerate(("key", "value"), 1):
                entry.field.add(
                    name=part, number=place, type=_SCALARS["string"], label=_Field.LABEL_OPTIONAL
                )
            field.label = _Field.LABEL_REPEATED
            kind = f"{name}.{entry.name}"
        if kind in _SCALARS:
            field.type = _SCALARS[kind]
        else:
            field.type = _Field.TYPE_ENUM if kind in enums else _Field.TYPE_MESSAGE
            field.type_name = f".{kind}" if kind.startswith("google.") else f".{PACKAGE}.{kind}"


_pool = DescriptorPool()  # private, to avoid clashes with other definitions of these messages
for _known in (timestamp_pb2.DESCRIPTOR, wrappers_pb2.DESCRIPTOR):
    _pool.AddSerializedFile(_known.serialized_pb)
_pool.AddSerializedFile(_describe().SerializeToString())

CLASSES: dict[str, Any] = {
    name.removeprefix(f"{PACKAGE}."): made
    for name, made in GetMessageClassesForFiles([_FILE], _pool).items()
}


def label(enum: str, number: int) -> str:
    """The name of an enum's value; "" if there is none of that number."""
    value = _pool.FindEnumTypeByName(f"{PACKAGE}.{enum}").values_by_number.get(number)
    return str(value.name) if value is not None else ""
