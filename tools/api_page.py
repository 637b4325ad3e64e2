"""Renders docs/reference/api-reference.md from the comments and options in the public .proto
files.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from google.protobuf import descriptor_pb2 as pb

import protos
from mailraft.client.service_config import choose_policy
from mailraft.router.core.methods import METHODS
from mailraft.wire.method_policies import PUBLIC_PACKAGE

PAGE = """# API reference

{generated}

This page describes the package `mailraft.v1`. [api.md](../api.md) explains it by task, and
[roles.md](roles.md) lists who may call each method. Timeouts and retries are those of the
`service_config.json` that `mailraft protos` writes. The fields that most messages share, such as
`request_id` and `state`, are explained under [common.proto](#commonproto).
"""

RenderTable = Callable[[Iterable[str], Iterable[Iterable[str]]], str]
SourcePath = tuple[int, ...]  # The field numbers and indexes that lead to a declaration.
_PREFIX = f".{PUBLIC_PACKAGE}."


def render(generated: str, table: RenderTable) -> str:
    """Return the page: an index, and then the services, messages and enums of each file."""
    with TemporaryDirectory() as directory:
        compiled = protos.compile_descriptors(protos.PROTO, Path(directory) / "api.binpb")
        files = pb.FileDescriptorSet.FromString(compiled.read_bytes()).file
    public = sorted((each for each in files if each.package == PUBLIC_PACKAGE), key=_get_name)
    index = [
        (
            _link(_get_name(file)),
            ", ".join(_link(service.name) for service in file.service),
            ", ".join(_link(each.name) for service in file.service for each in service.method),
        )
        for file in public
    ]
    parts = [PAGE.format(generated=generated), table(("file", "service", "methods"), index)]
    for file in public:
        parts += _Chapter(file, table).render()
    return "\n\n".join(part.strip() for part in parts if part) + "\n"


class _Chapter:
    def __init__(self, file: pb.FileDescriptorProto, table: RenderTable) -> None:
        self._file, self._table = file, table
        self._locations = {tuple(each.path): each for each in file.source_code_info.location}

    def render(self) -> Iterator[str]:
        file = self._file
        yield f"## {_get_name(file)}"
        yield self._read_comment((file.SYNTAX_FIELD_NUMBER,))
        for index, service in enumerate(file.service):
            yield from self._render_service(service, (file.SERVICE_FIELD_NUMBER, index))
        for index, message in enumerate(file.message_type):
            yield from self._render_message(message, "", (file.MESSAGE_TYPE_FIELD_NUMBER, index))
        for index, enum in enumerate(file.enum_type):
            yield from self._render_enum(enum, "", (file.ENUM_TYPE_FIELD_NUMBER, index))

    def _render_service(
        self, service: pb.ServiceDescriptorProto, path: SourcePath
    ) -> Iterator[str]:
        yield f"### {service.name}"
        yield self._read_comment(path)
        for index, method in enumerate(service.method):
            request = "stream of " * method.client_streaming + _link_type(method.input_type)
            response = "stream of " * method.server_streaming + _link_type(method.output_type)
            yield f"#### {method.name}"
            yield f"{request} → {response}"
            yield self._read_comment((*path, service.METHOD_FIELD_NUMBER, index))
            yield _describe_policy(f"/{PUBLIC_PACKAGE}.{service.name}/{method.name}")

    def _render_message(
        self, message: pb.DescriptorProto, scope: str, path: SourcePath
    ) -> Iterator[str]:
        yield f"### {scope}{message.name}"
        yield self._read_comment(path)
        rows = [
            (
                f"`{field.name}`",
                _describe_type(field, message),
                self._read_cell((*path, message.FIELD_FIELD_NUMBER, index)),
            )
            for index, field in enumerate(message.field)
        ]
        yield self._table(("field", "type", "meaning"), rows) if rows else "It has no fields."
        for index, oneof in enumerate(message.oneof_decl):
            if comment := self._read_comment((*path, message.ONEOF_DECL_FIELD_NUMBER, index)):
                yield f"Oneof `{oneof.name}`: {comment}"
        scope += f"{message.name}."
        for index, nested in enumerate(message.nested_type):
            if not nested.options.map_entry:
                nested_path = (*path, message.NESTED_TYPE_FIELD_NUMBER, index)
                yield from self._render_message(nested, scope, nested_path)
        for index, enum in enumerate(message.enum_type):
            enum_path = (*path, message.ENUM_TYPE_FIELD_NUMBER, index)
            yield from self._render_enum(enum, scope, enum_path)

    def _render_enum(
        self, enum: pb.EnumDescriptorProto, scope: str, path: SourcePath
    ) -> Iterator[str]:
        yield f"### {scope}{enum.name}"
        yield self._read_comment(path)
        rows = []
        for index, value in enumerate(enum.value):
            value_path = (*path, enum.VALUE_FIELD_NUMBER, index)
            # A detached comment heads a group, such as the error reasons of one gRPC code.
            for heading in self._locations[value_path].leading_detached_comments:
                rows += [("", "", f"**{' '.join(heading.split()).strip('- ')}**")]
            rows.append((f"`{value.name}`", str(value.number), self._read_cell(value_path)))
        yield self._table(("value", "number", "meaning"), rows)

    def _read_comment(self, path: SourcePath) -> str:
        location = self._locations.get(path, pb.SourceCodeInfo.Location())
        text = re.sub(r"(?m)^ ", "", location.leading_comments + location.trailing_comments)
        # Apart from code spans and lists, comments are plain text.
        return re.sub(
            r"(?m)(`[^`]*`|^\* )|[\\<*$]", lambda match: match[1] or f"\\{match[0]}", text
        )

    def _read_cell(self, path: SourcePath) -> str:
        return " ".join(self._read_comment(path).split())


def _describe_policy(path: str) -> str:
    if (method := METHODS.get(path)) is None:
        return ""
    policy = choose_policy(method)
    timeout = f"{policy.timeout_s} s" if policy.timeout_s else "none"
    retries = "after UNAVAILABLE" if policy.is_retried else "by the caller"
    batch = f" Batch item: `{method.batch_field}`." if method.batch_field else ""
    return f"Timeout: {timeout}. Retries: {retries}.{batch}"


def _describe_type(field: pb.FieldDescriptorProto, message: pb.DescriptorProto) -> str:
    for entry in message.nested_type:
        if entry.options.map_entry and field.type_name.endswith(f".{message.name}.{entry.name}"):
            return "map of " + " to ".join(_describe_type(each, entry) for each in entry.field)
    scalar = field.Type.Name(field.type).removeprefix("TYPE_").lower()
    name = _link_type(field.type_name) if field.type_name else scalar
    if field.proto3_optional:
        return f"optional {name}"
    if field.HasField("oneof_index"):
        return f"{name}, in oneof `{message.oneof_decl[field.oneof_index].name}`"
    return f"repeated {name}" if field.label == field.LABEL_REPEATED else name


def _link_type(name: str) -> str:
    return _link(name.removeprefix(_PREFIX)) if name.startswith(_PREFIX) else f"`{name[1:]}`"


def _link(heading: str) -> str:
    return f"[{heading}](#{heading.lower().replace('.', '')})"


def _get_name(file: pb.FileDescriptorProto) -> str:
    return Path(file.name).name
