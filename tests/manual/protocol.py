"""The messages of the protocol, from the descriptors and comments that protoc reads."""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

from google.protobuf import descriptor_pb2 as pb
from markup import Page
from source import SourceError, described

PACKAGE = ".trainyard.v1."
ORIGIN = "proto/trainyard/v1"


def compile_files() -> pb.FileDescriptorSet:
    with tempfile.NamedTemporaryFile() as out:
        options = ["--proto_path=proto", "--include_source_info", f"--descriptor_set_out={out.name}"]
        if subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, *sorted(Path(ORIGIN).glob("[!.]*.proto"))]).returncode:
            raise SourceError("the .proto files do not compile")
        return pb.FileDescriptorSet.FromString(out.read())


def local(type_name: str) -> str:
    return type_name.removeprefix(PACKAGE)


class Protocol:
    def __init__(self) -> None:
        self.messages: dict[str, pb.DescriptorProto] = {}
        self.enums: dict[str, pb.EnumDescriptorProto] = {}
        self.services: dict[str, pb.ServiceDescriptorProto] = {}
        # By a name such as `Job` or `Job.uid`.
        self.comments: dict[str, str] = {}
        # By file: the comments that belong to no declaration.
        self.notes: dict[str, list[str]] = {}
        # The page of each type, which is the first page that needs it.
        self.homes: dict[str, str] = {}
        self.json_names: dict[str, str] = {}
        for file in compile_files().file:
            self.add(file)

    def add(self, file: pb.FileDescriptorProto) -> None:
        # A location is a path of field numbers and indexes in descriptor.proto.
        names: dict[tuple[int, ...], str] = {}

        def declare(path: tuple[int, int], name: str, members: list[str]) -> None:
            names[path] = name
            names.update({(*path, 2, index): f"{name}.{member}" for index, member in enumerate(members)})

        for index, message in enumerate(file.message_type):
            self.messages[message.name] = message
            self.messages.update({f"{message.name}.{entry.name}": entry for entry in message.nested_type if entry.options.map_entry})
            declare((file.MESSAGE_TYPE_FIELD_NUMBER, index), message.name, [field.name for field in message.field])
        for index, enum in enumerate(file.enum_type):
            self.enums[enum.name] = enum
            declare((file.ENUM_TYPE_FIELD_NUMBER, index), enum.name, [value.name for value in enum.value])
        for index, service in enumerate(file.service):
            self.services[service.name] = service
            declare((file.SERVICE_FIELD_NUMBER, index), service.name, [method.name for method in service.method])
        notes = self.notes[Path(file.name).name] = []
        for location in file.source_code_info.location:
            path, text = tuple(location.path), textwrap.dedent(location.leading_comments)
            notes += map(textwrap.dedent, location.leading_detached_comments)
            if path in names:
                self.comments[names[path]] = text
            elif path == (file.SYNTAX_FIELD_NUMBER,):
                notes.append(text)

    def comment(self, name: str, as_json: bool = False) -> str:
        text = described(self.comments[name], name)
        text = re.sub(r'"Common fields" (at the top of this file|in \S+proto)', "[common fields](methods.md#conventions)", text)
        return re.sub(r"(?<=[`.])\w+(?=`)", lambda word: self.json_names.get(word[0], word[0]), text) if as_json else text

    def claim(self, file: str, root: str) -> list[str]:
        """Assigns a type, and the types within it, to a page. Returns those that had no page yet."""
        if not root or root.startswith(".google.") or root in self.homes:
            return []
        self.homes[root] = file
        if root in self.enums:
            return [root]
        if root not in self.messages:
            raise SourceError(f"{root} is not a top-level type of {ORIGIN}")
        message = self.messages[root]
        inner = [name for field in message.field for name in self.claim(file, local(field.type_name))]
        return inner if message.options.map_entry else [root, *inner]

    def link(self, type_name: str) -> str:
        name = local(type_name)
        return name.split(".")[-1] if name.startswith(".google.") else f"[{name}]({self.homes[name]}#{name.lower()})"

    def type_of(self, field: pb.FieldDescriptorProto) -> str:
        entry = self.messages.get(local(field.type_name))
        if entry and entry.options.map_entry:
            return "map of " + " to ".join(map(self.type_of, entry.field))
        name = self.link(field.type_name) if field.type_name else field.Type.Name(field.type).removeprefix("TYPE_").lower()
        return f"list of {name}" if field.label == field.LABEL_REPEATED else name

    def describe(self, page: Page, level: int, name: str, as_json: bool) -> None:
        """Adds a type to a page, spelled as in job files and `-o json`, or as in the protocol."""
        page.heading(level, name)
        page.paragraph(self.comment(name, as_json))
        rows = []
        if name in self.enums:
            prefix = re.sub(r"\B[A-Z]", r"_\g<0>", name).upper() + "_"
            for value in self.enums[name].value:
                if not (as_json and value.name.endswith("_UNSPECIFIED")):
                    spelled = value.name.removeprefix(prefix).lower() if as_json else value.name
                    rows.append([f"`{spelled}`", self.comment(f"{name}.{value.name}", as_json)])
            page.table(["Value", "Meaning"], rows)
            return
        message = self.messages[name]
        choices: dict[int, list[str]] = {}
        for field in message.field:
            spelled = f"`{field.json_name if as_json else field.name}`"
            rows.append([spelled, self.type_of(field), self.comment(f"{name}.{field.name}", as_json)])
            if field.HasField("oneof_index") and not field.proto3_optional:
                choices.setdefault(field.oneof_index, []).append(spelled)
        if rows:
            page.table(["Key" if as_json else "Field", "Type", "Description"], rows)
        for choice in choices.values():
            page.paragraph(f"Only one of: {', '.join(choice)}.")

    def file_page(self, file: str, title: str, roots: list[str]) -> Page:
        page = Page(title, ORIGIN, "[Job files](../job-files.md)")
        names = [name for root in roots for name in self.claim(file, root)]
        fields = [field for name in names if name in self.messages for field in self.messages[name].field]
        self.json_names.update({field.name: field.json_name for field in fields})
        for name in names:
            self.describe(page, 2 if name in roots else 3, name, as_json=True)
        return page
