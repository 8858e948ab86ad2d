"""Builds the message classes of kvstore.pb in a private descriptor pool.

protoc's own modules register etcd's message names in protobuf's default pool. So do aetcd and python-etcd3. A name can
be registered only once, so with the default pool a process could not import kvstore together with either library. This
module needs protobuf 5.27 or later.
"""

from typing import Any

from google.protobuf import descriptor_pool, message, reflection
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper

POOL: Any = descriptor_pool.DescriptorPool()


def define(serialized_file: bytes, module: dict[str, Any], *dependencies: object) -> None:
    """Adds a FileDescriptorProto to the pool, and its messages and enums to the namespace of a generated module.
    `dependencies` are the modules of the files that it imports. Passing them loads them even if imports are lazy."""
    file = module["DESCRIPTOR"] = POOL.AddSerializedFile(serialized_file)
    for name, enum in file.enum_types_by_name.items():
        module[name] = EnumTypeWrapper(enum)
        module.update({value.name: value.number for value in enum.values})
    for name, descriptor in file.message_types_by_name.items():
        module[name] = _message_class(descriptor, module["__name__"], name)


def _message_class(descriptor: Any, module_name: str, qualified_name: str) -> Any:
    nested = {
        name: _message_class(inner, module_name, f"{qualified_name}.{name}")
        for name, inner in descriptor.nested_types_by_name.items()
    }
    attributes = {
        **nested,
        "DESCRIPTOR": descriptor,
        "__module__": module_name,
        "__qualname__": qualified_name,
    }
    metaclass: Any = reflection.GeneratedProtocolMessageType
    return metaclass(descriptor.name, (message.Message,), attributes)
