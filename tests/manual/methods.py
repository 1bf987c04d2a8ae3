"""The gRPC methods that clients can call, from the scheduler's table of methods and the protocol."""

import re
from pathlib import Path
from typing import NamedTuple

from markup import Page, code
from protocol import ORIGIN, Protocol, local
from source import COMMENT, SourceError, comment, find, read, require_same, variants

TABLE = Path("scheduler/server/src/rpc/methods.rs")
NEEDS = Path("scheduler/core/src/rules/access/roles.rs")
# The kinds of rows whose methods change nothing.
READS = {"READ", "LIST", "WATCH", "FILES", "LIST_MEMBERS", "BACKUP"}


class Row(NamedTuple):
    kind: str
    need: str
    at: str
    note: str


def default(kind: str, field: str) -> str:
    """Returns a field of a `Method` constant, following the constant or function that it is built from."""
    body = find(rf"^const (?:{kind}: Method = |fn {kind}\(.*\n)((?s:.*?))(?:;$|^\}})", read(TABLE), f"{kind} in {TABLE}")[1]
    if value := re.search(rf"\b{field}: ([\w:]+)", body):
        return value[1]
    return default(find(r"(?:\.\.|\A(?!Method))(\w+)", body, f"the {field} of {kind}")[1], field)


def read_table(protocol: Protocol) -> dict[str, Row]:
    body = find(r"^const SERVICES.*\n((?s:.*?))^\];", read(TABLE), f"SERVICES in {TABLE}")[1]
    parts = re.split(r'"([\w.]+)",&\[', re.sub(r"//.*|\s", "", body))
    rows = {}
    for service, methods in zip(parts[1::2], parts[2::2]):
        for name, kind, need, at in re.findall(r'\("(\w+)",(\w+)(?:\.needs\(([\w:]+),"([\w.]*)",?\))?,?\)', methods):
            note = comment(find(rf'({COMMENT})^.*\(\s*"{name}",', body, name)[1])
            rows[f"{service}.{name}"] = Row(kind, need or default(kind, "need"), at, note)
    served = [service for name, service in protocol.services.items() if f'"{name}"' in body]
    declared = (f"{service.name}.{method.name}" for service in served for method in service.method)
    require_same(f"methods whose rows in {TABLE} cannot be read", rows, declared)
    return rows


def role(row: Row) -> str:
    if default(row.kind, "callers") == "Callers::Strangers":
        return "none, and no credentials"
    if row.need.startswith("Need::"):
        return f"[{row.need.removeprefix('Need::')}](#access-rules)" + (f" for `{row.at}`" if row.at else "")
    name = find(rf"^const {row.need}: Need = Need::Role\(AccessRole::(\w+)", read(TABLE), f"the role {row.need}")[1]
    return f"{name.lower()} of " + (f"`{row.at}`" if row.at and name != "Administrator" else "the site")


def repetition(name: str, row: Row, fields: list[str], description: str) -> str:
    """Says whether a request whose response was lost can be sent again. A change is unsafe unless the protocol promises otherwise."""
    if row.kind in READS or name.startswith(("Get", "List", "Read")):
        return "yes"
    if "request_id" in fields:
        return "yes, with the same `request_id`"
    # See "Common fields" in services.proto.
    if name.startswith("Delete") or name == "TerminateJob":
        return "yes, with the same metadata `trainyard-request-id`"
    if promise := re.search(r"Repeating the request (?:has no effect|is safe)([^.]*)", " ".join(description.split())):
        return "yes" + promise[1]
    if "Repeating" in description:
        raise SourceError(f'{name}: write "Repeating the request has no effect" or "Repeating the request is safe"')
    return "no"


def pages(protocol: Protocol) -> dict[str, Page]:
    rows = read_table(protocol)
    page = Page("gRPC methods", f"{ORIGIN} and {TABLE}", "[Write a client](../../user/clients.md)")
    page.heading(2, "Conventions")
    for note in protocol.notes["services.proto"]:
        page.paragraph(note)
    page.heading(2, "Access rules")
    page.table(["Rule", "Meaning"], [rule for rule in variants(NEEDS, "Need").items() if rule[0] != "Role"])
    types, internal = [], []
    for name, service in sorted(protocol.services.items()):
        own = {method.name: rows.get(f"{name}.{method.name}") for method in service.method}
        callers = {method: default(row.kind, "callers").removeprefix("Callers::") for method, row in own.items() if row}
        # As in `public_services` beside the table.
        is_public = {"Clients", "Strangers"} & set(callers.values())
        public = [method for method in service.method if is_public and callers[method.name] not in ("Agents", "Members")]
        if others := [method.name for method in service.method if method not in public]:
            internal.append([name, code(others)])
        if public:
            page.heading(2, name)
            page.paragraph(protocol.comment(name))
        for method in public:
            row, description = rows[f"{name}.{method.name}"], protocol.comment(f"{name}.{method.name}")
            types += protocol.claim("messages.md", local(method.input_type)) + protocol.claim("messages.md", local(method.output_type))
            fields = [field.name for field in protocol.messages[local(method.input_type)].field]
            page.heading(3, method.name)
            page.paragraph(description)
            page.paragraph(
                f"- Request: {'stream of ' * method.client_streaming}{protocol.link(method.input_type)}\n"
                f"- Response: {'stream of ' * method.server_streaming}{protocol.link(method.output_type)}\n"
                f"- Role: {'. '.join(filter(None, [role(row), row.note]))}\n"
                f"- Safe to repeat: {repetition(method.name, row, fields, description)}"
            )
    page.heading(2, "Internal methods")
    page.table(["Service", "Methods that only daemons call"], internal)
    messages = Page("gRPC messages", ORIGIN, "[gRPC methods](methods.md) and [Resources](resources.md)")
    for name in sorted(types):
        protocol.describe(messages, 2, name, as_json=False)
    return {"methods.md": page, "messages.md": messages}
