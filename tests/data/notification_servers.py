"""Receives notifications for the tests: `notification_servers.py ADDRESS DIRECTORY`. Runs until its stdin is closed.

Ports: 8080 HTTP, 8443 HTTPS, 2587 SMTP with STARTTLS and a password, 2465 SMTP over TLS. DIRECTORY has `cert.pem` and `key.pem`. Each
message is appended to `DIRECTORY/received` as a line of JSON. A request for `/hooks/NAME` gets the status in the file `DIRECTORY/NAME`,
or no response if that file contains `hang`.
"""

import email
import email.policy
import json
import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

ADDRESS, DIRECTORY = sys.argv[1], Path(sys.argv[2])
LOCK = threading.Lock()


def record(**fields: Any) -> None:
    with LOCK, (DIRECTORY / "received").open("a") as file:
        file.write(json.dumps(fields) + "\n")


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"])).decode()
        name = self.path.rpartition("/")[2]
        status = (DIRECTORY / name).read_text() if (DIRECTORY / name).exists() else "200"
        record(to=name, headers=dict(self.headers), body=body, status=status)
        if status == "hang":
            threading.Event().wait()
        self.send_response(int(status))
        self.send_header("location", "/hooks/redirected")
        self.end_headers()


class Mail:
    async def handle_DATA(self, _server: Any, _session: Any, envelope: Any) -> str:
        if envelope.rcpt_tos[0].startswith("unknown@"):
            return "550 No such user"
        message = email.message_from_bytes(envelope.content, policy=email.policy.default)
        record(to=",".join(envelope.rcpt_tos), headers=dict(message.items()), body=message.get_content(), status="200")
        return "250 OK"


def authenticate(_server: Any, _session: Any, _envelope: Any, _mechanism: str, given: Any) -> AuthResult:
    return AuthResult(success=(given.login, given.password) == (b"trainyard", b"mail password"), handled=False)


def main() -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(DIRECTORY / "cert.pem", DIRECTORY / "key.pem")
    plain, secure = (ThreadingHTTPServer((ADDRESS, port), Webhook, bind_and_activate=False) for port in (8080, 8443))
    for server in (plain, secure):
        # `server_bind` would look up the address in DNS.
        server.socket.bind(server.server_address)
        server.server_activate()
    secure.socket = tls.wrap_socket(secure.socket, server_side=True)
    for server in (plain, secure):
        threading.Thread(target=server.serve_forever, daemon=True).start()
    common = {"server_hostname": "mail.example", "ready_timeout": 60}
    password = {"authenticator": authenticate, "auth_required": True}
    Controller(Mail(), ADDRESS, 2587, tls_context=tls, require_starttls=True, **password, **common).start()
    Controller(Mail(), ADDRESS, 2465, ssl_context=tls, **common).start()
    record(to="ready", status="200")
    sys.stdin.read()


if __name__ == "__main__":
    main()
