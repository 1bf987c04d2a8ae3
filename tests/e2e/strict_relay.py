"""Refuses what real object stores refuse, and passes all else on to a test store: strict_relay.py s3|azure ADDRESS PORT STORE_PORT

SeaweedFS and Azurite are more lenient than the services that they stand for. Each rule says whose it is.
"""

import asyncio
import contextlib
import re
import sys

KIND, ADDRESS, PORT, STORE_PORT = sys.argv[1:]


def refusal(method: str, target: str, headers: dict[str, str]) -> tuple[int, str] | None:
    """The status and the code with which some store answers."""
    path, _, query = target.partition("?")
    # Google, Ceph and Azure, also for a request without a body.
    if method in ("PUT", "POST") and "content-length" not in headers:
        return 411, "MissingContentLength"
    if KIND == "azure":
        # With a hierarchical namespace. Only tests that ask for it get this, because the rest of the store has a flat one.
        is_invalid = "/hierarchical/" in path and path.endswith("/") and method in ("DELETE", "HEAD")
        return (400, "InvalidUri") if is_invalid else None
    # Amazon.
    if signed := re.search(r"SignedHeaders=([^,]*)", headers.get("authorization", "")):
        required = {name for name in headers if name in ("host", "content-md5") or name.startswith("x-amz-")}
        if required - set(signed[1].split(";")):
            return 403, "AccessDenied"
    # Google and Storj.
    if "x-amz-copy-source" in headers and "partNumber=" in query:
        return 501, "NotImplemented"
    # Amazon, for keys without s3:GetObjectVersion.
    if "versionId=" in headers.get("x-amz-copy-source", ""):
        return 403, "AccessDenied"
    # Some versions of Ceph compare the quotes too.
    if method == "PUT" and headers.get("if-match", "").startswith('"'):
        return 412, "PreconditionFailed"
    return None


async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter | None, length: int = sys.maxsize) -> None:
    with contextlib.suppress(OSError):
        while length and (data := await source.read(min(length, 1 << 20))):
            length -= len(data)
            if target:
                target.write(data)
                await target.drain()


async def serve(reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError, EOFError), contextlib.closing(client):
        responses, store = await asyncio.open_connection(ADDRESS, STORE_PORT, limit=1 << 20)
        back = asyncio.create_task(copy(responses, client))
        back.add_done_callback(lambda _: client.close())
        with contextlib.closing(store):
            while head := await reader.readuntil(b"\r\n\r\n"):
                first, *lines = head.decode("latin1").strip().split("\r\n")
                method, target, _ = first.split(" ")
                headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
                length = int(headers.get("content-length", 0))
                if not (refused := refusal(method, target, headers)):
                    store.write(head)
                    await copy(reader, store, length)
                    continue
                await copy(reader, None, length)
                status, code = refused
                print(status, code, first, flush=True)
                body = "" if method == "HEAD" else f"<Error><Code>{code}</Code></Error>"
                client.write(f"HTTP/1.1 {status} -\r\nx-ms-error-code: {code}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
                if headers.get("connection", "").lower() == "close":
                    return


async def main() -> None:
    await (await asyncio.start_server(serve, ADDRESS, PORT, limit=1 << 20, backlog=1024)).serve_forever()


asyncio.run(main())
