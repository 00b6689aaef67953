"""The protobuf classes for `dfs.csi.messages`, built at run time.

    CLASSES["ProbeResponse"](ready={"value": True}).SerializeToString()

Constructors take enum values by name.  Received messages have numbers, which `label` translates.
"""

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal, get_args, get_origin, get_type_hints

from google.protobuf import descriptor_pb2, timestamp_pb2, wrappers_pb2
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClassesForFiles

from dfs.csi import messages
from dfs.csi.messages import PACKAGE
from dfs.csi.schema import SPEC_NAMES, Int32, OneOf, ReceivedAs

_FILE = "dfs/csi.proto"
_Field = descriptor_pb2.FieldDescriptorProto
_SCALARS: dict[object, int] = {
    str: _Field.TYPE_STRING,
    int: _Field.TYPE_INT64,
    Int32: _Field.TYPE_INT32,
    bool: _Field.TYPE_BOOL,
}


def _name_of(declared: type) -> str:
    return SPEC_NAMES.get(declared, declared.__name__)


def _camel_case(field: str) -> str:
    return field.title().replace("_", "")


def _describe() -> descriptor_pb2.FileDescriptorProto:
    file = descriptor_pb2.FileDescriptorProto(name=_FILE, package=PACKAGE, syntax="proto3")
    known = (timestamp_pb2.DESCRIPTOR, wrappers_pb2.DESCRIPTOR)
    file.dependency.extend(one.name for one in known)
    found: dict[str, descriptor_pb2.DescriptorProto] = {}
    for declared in vars(messages).values():
        if not isinstance(declared, type) or declared.__module__ != messages.__name__:
            continue
        name = _name_of(declared)
        outer, _, own = name.rpartition(".")
        message = found[outer].nested_type.add() if outer else file.message_type.add()
        message.name = own
        found[name] = message
        hints = get_type_hints(declared, include_extras=True)
        for number, (field_name, hint) in enumerate(hints.items(), 1):
            field = message.field.add(name=field_name, number=number, label=_Field.LABEL_OPTIONAL)
            _set_type(message, f".{PACKAGE}.{name}", field, hint)
    return file


def _set_type(
    message: descriptor_pb2.DescriptorProto,
    scope: str,
    field: descriptor_pb2.FieldDescriptorProto,
    hint: object,
) -> None:
    """Translate the annotation of a field. `scope` is the full name of its message."""
    origin: object = get_origin(hint)
    arguments = get_args(hint)
    if hint in _SCALARS:
        field.type = _SCALARS[hint]
    elif origin is Annotated:
        inner, note = arguments
        if isinstance(note, OneOf):
            field.oneof_index = _oneof_index(message, note.name)
            _set_type(message, scope, field, inner)
        else:  # The note is the enum of a received number.
            _set_type(message, scope, field, note)
    elif origin is ReceivedAs:
        _set_type(message, scope, field, *arguments)
    elif origin is Sequence:
        field.label = _Field.LABEL_REPEATED
        _set_type(message, scope, field, *arguments)
    elif origin is Mapping:
        entry = message.nested_type.add(name=f"{_camel_case(field.name)}Entry")
        entry.options.map_entry = True
        for number, (name, kind) in enumerate(zip(("key", "value"), arguments, strict=True), 1):
            entry.field.add(
                name=name, number=number, type=_SCALARS[kind], label=_Field.LABEL_OPTIONAL
            )
        field.label = _Field.LABEL_REPEATED
        field.type = _Field.TYPE_MESSAGE
        field.type_name = f"{scope}.{entry.name}"
    elif origin is Literal:  # The specification names each enum after its field.
        enum = message.enum_type.add(name=_camel_case(field.name))
        for number, value in enumerate(arguments):
            enum.value.add(name=value, number=number)
        field.type = _Field.TYPE_ENUM
        field.type_name = f"{scope}.{enum.name}"
    elif isinstance(hint, type):
        name = _name_of(hint)
        field.type = _Field.TYPE_MESSAGE
        field.type_name = f".{name}" if name.startswith("google.") else f".{PACKAGE}.{name}"
    else:
        raise TypeError(f"protobuf has no type for {scope}.{field.name}: {hint}")


def _oneof_index(message: descriptor_pb2.DescriptorProto, name: str) -> int:
    names = [group.name for group in message.oneof_decl]
    if name in names:
        return names.index(name)
    message.oneof_decl.add(name=name)
    return len(names)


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


def text_fields[T](message: ReceivedAs[T]) -> T:
    """Return the fields that were sent, of a message whose values are strings at every depth."""
    fields: T = MessageToDict(message, preserving_proto_field_name=True)
    return fields
