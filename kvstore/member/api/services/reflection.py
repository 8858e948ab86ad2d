"""grpc.reflection.v1 and v1alpha: lets tools such as grpcurl call the services without their protos.

It exposes the proto files of the services and their imports, and nothing else from the descriptor pool. It reveals no
data, so like the health service it needs no authentication.
"""

import contextlib
from functools import cached_property, partial

from google.protobuf.descriptor import FileDescriptor
lazy from google.protobuf import descriptor_pb2

from kvstore.member.api.server_stream import ServerStream
from kvstore.pb import reflection_v1alpha_pb2
from kvstore.pb.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse
from kvstore.rpc import Methods, Status, StreamCall, StreamMethod
from kvstore.shared.proto_pool import POOL

V1 = "grpc.reflection.v1.ServerReflection"
V1ALPHA = f"{reflection_v1alpha_pb2.DESCRIPTOR.package}.ServerReflection"
BUFFER_BYTES_MAX = 4 << 20


class ReflectionService:
    """Describes the given methods, and itself."""

    def __init__(self, methods: Methods) -> None:
        service_names = {path[1:].rpartition("/")[0] for path in methods}
        self._pool = POOL
        self.services = sorted(filter(self._has_proto, service_names | {V1, V1ALPHA}))

    def _has_proto(self, service: str) -> bool:
        """Returns False for a service without a proto, which only kvstore's own client calls."""
        try:
            self._pool.FindServiceByName(service)
        except KeyError:
            return False
        return True

    def methods(self) -> Methods:
        return {
            f"/{service}/ServerReflectionInfo": StreamMethod(partial(ReflectionStream, self))
            for service in (V1, V1ALPHA)
        }

    def answer(self, request: ServerReflectionRequest) -> ServerReflectionResponse:
        reply = ServerReflectionResponse(valid_host=request.host, original_request=request)
        kind = request.WhichOneof("message_request")
        if kind == "list_services":
            for name in self.services:
                reply.list_services_response.service.add(name=name)
        elif kind == "file_by_filename":
            self._add_file(reply, request.file_by_filename, f"file not found: {request.file_by_filename}")
        elif kind == "file_containing_symbol":
            symbol = request.file_containing_symbol.lstrip(".")
            self._add_file(reply, self._file_of(symbol), f"symbol not found: {symbol}")
        elif kind == "all_extension_numbers_of_type":
            name = request.all_extension_numbers_of_type
            if self._file_of(name):
                reply.all_extension_numbers_response.base_type_name = name  # proto3 has no extensions
            else:
                _set_error(reply, Status.NOT_FOUND, f"type not found: {name}")
        elif kind == "file_containing_extension":
            _set_error(reply, Status.NOT_FOUND, "extension not found: there are no extensions")
        else:
            _set_error(reply, Status.INVALID_ARGUMENT, "the request does not set message_request")
        return reply

    @cached_property
    def _exposed_files(self) -> dict[str, FileDescriptor]:
        """The exposed proto files, by name."""
        files: dict[str, FileDescriptor] = {}
        for service in self.services:
            _add_with_imports(files, self._pool.FindServiceByName(service).file)
        return files

    def _file_of(self, symbol: str) -> str:
        """The name of the file that declares a symbol, or ""."""
        with contextlib.suppress(KeyError):
            return str(self._pool.FindFileContainingSymbol(symbol).name)
        with contextlib.suppress(KeyError):
            return str(self._pool.FindMethodByName(symbol).containing_service.file.name)
        with contextlib.suppress(KeyError):
            owner = self._pool.FindFieldByName(symbol).containing_type
            return str(owner.file.name) if owner is not None else ""
        return ""

    def _add_file(self, reply: ServerReflectionResponse, name: str, not_found_text: str) -> None:
        """Adds the file and its imports, each once, the requested file first."""
        file = self._exposed_files.get(name)
        if file is None:
            _set_error(reply, Status.NOT_FOUND, not_found_text)
            return
        files: dict[str, FileDescriptor] = {}
        _add_with_imports(files, file)
        for descriptor in reversed(files.values()):
            copy = descriptor_pb2.FileDescriptorProto()
            descriptor.CopyToProto(copy)
            reply.file_descriptor_response.file_descriptor_proto.append(copy.SerializeToString())


def _add_with_imports(files: dict[str, FileDescriptor], file: FileDescriptor) -> None:
    """Adds a file after the files that it imports."""
    if file.name not in files:
        for imported in file.dependencies:
            _add_with_imports(files, imported)
        files[file.name] = file


class ReflectionStream(ServerStream[ServerReflectionRequest]):
    """Sends one response for each request."""

    kind = ServerReflectionRequest

    def __init__(self, service: ReflectionService, call: StreamCall) -> None:
        super().__init__(call)
        self._service = service

    def begin(self, request: ServerReflectionRequest) -> None:
        if self._call.buffered_bytes > BUFFER_BYTES_MAX:
            self.finish(Status.RESOURCE_EXHAUSTED, "too many requests without reading the replies")
        else:
            self._call.send(self._service.answer(request).SerializeToString())

    def half_closed(self) -> None:
        self.finish()


def _set_error(reply: ServerReflectionResponse, status: Status, text: str) -> None:
    reply.error_response.error_code = status
    reply.error_response.error_message = text
