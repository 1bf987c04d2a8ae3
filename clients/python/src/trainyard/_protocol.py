"""Maps a request message to its gRPC method. Each request type belongs to exactly one method."""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Iterable
from typing import Any, NamedTuple

from google.protobuf import message_factory
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message import Message

from . import v1


class Method(NamedTuple):
    """A gRPC method: its path, its response class, and whether it streams responses."""

    path: str
    answer: Any
    is_stream: bool


def concrete(descriptor: Any) -> Any:
    """Returns the Python class for a message descriptor."""
    find = getattr(message_factory, "GetMessageClass", None)
    # protobuf releases before 4.22 have only the private attribute.
    return find(descriptor) if find else descriptor._concrete_class


def methods(files: Iterable[Any]) -> dict[str, Method]:
    """Returns all methods, keyed by the full name of the request type."""
    found = {}
    for file in files:
        # In protobuf 4, a method's descriptor does not say whether it streams.
        for service in FileDescriptorProto.FromString(file.serialized_pb).service:
            for method in service.method:
                answer = concrete(file.pool.FindMessageTypeByName(method.output_type.lstrip(".")))
                path = f"/{file.package}.{service.name}/{method.name}"
                found[method.input_type.lstrip(".")] = Method(path, answer, method.server_streaming)
    return found


def modules() -> Iterable[Any]:
    """Yields the generated modules."""
    for module in pkgutil.iter_modules(v1.__path__):
        if module.name.endswith("_pb2"):
            yield importlib.import_module(f"{v1.__name__}.{module.name}")


METHODS = methods(module.DESCRIPTOR for module in modules())


def method_of(request: Message) -> Method:
    """Returns the method that accepts this request."""
    name = request.DESCRIPTOR.full_name
    try:
        return METHODS[name]
    except KeyError:
        raise TypeError(f"{name} is not a request message; pass a request such as trainyard.v1.services_pb2.ListNodesRequest") from None
