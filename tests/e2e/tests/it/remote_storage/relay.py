"""Passes HTTP requests on to a store, and counts, rejects or disturbs them."""

import collections
import contextlib
import re
import socket
import socketserver
import ssl
import threading


class Relay(socketserver.ThreadingTCPServer):
    """Listens on the loopback address, with TLS if it gets the files of a certificate and its key."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, store, certificate=None, address=("127.0.0.1", 0)):
        super().__init__(address, None)
        host, port = store.split(":")
        self.store, self.port, self.certificate = ((host, int(port)), self.server_address[1], certificate)
        self.counts, self.heads, self.rules, self.lock = (collections.Counter(), [], [], threading.Lock())
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def close(self):
        self.shutdown()
        self.server_close()

    def before(self, pattern, work):
        """Calls `work` before the next request whose head matches."""
        self.rules.append((pattern, "before", work))

    def lose_response(self, pattern):
        self.rules.append((pattern, "lose", None))

    def reject(self, pattern, status, code, times, headers=""):
        body = f"<Error><Code>{code}</Code></Error>"
        head = f"HTTP/1.1 {status} -\r\n{headers}Connection: close\r\nContent-Length: {len(body)}\r\n\r\n"
        self.rules[:0] = [(pattern, "reject", (head, body))] * times

    def answer(self, pattern, body, times):
        head = f"HTTP/1.1 {200 if body else 204} -\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
        self.rules[:0] = [(pattern, "reject", (head, body))] * times

    def cut_response(self, pattern, work):
        """Calls `work` when the start of the next such response has been sent, and sends no more."""
        self.rules.append((pattern, "cut", work))

    def take_rule(self, head):
        with self.lock:
            self.heads.append(head)
            self.counts[head.split()[0]] += 1
            for index, rule in enumerate(self.rules):
                if re.search(rule[0], head, re.DOTALL):
                    return self.rules.pop(index)[1:]
        return None, None

    def finish_request(self, client, _):
        """Serves one request, and closes the connection."""
        with contextlib.suppress(OSError):
            if self.certificate:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                context.load_cert_chain(*self.certificate)
                client = context.wrap_socket(client, server_side=True)
            with client, client.makefile("rb") as reader:
                self.pass_on(client, reader)

    def pass_on(self, client, reader):
        head = ""
        while (line := reader.readline()).strip():
            head += line.decode("latin1")
        if not head:
            return
        length = re.search(r"(?im)^content-length: (\d+)", head)
        body = reader.read(int(length[1])) if length else b""
        action, value = self.take_rule(head)
        if action == "reject":
            client.sendall((value[0] + ("" if head.startswith("HEAD") else value[1])).encode())
            return
        if action == "before":
            value()
        with socket.create_connection(self.store) as store:
            store.sendall(f"{head}Connection: close\r\n\r\n".encode("latin1") + body)
            sent = 0
            while data := store.recv(1 << 20):
                if action != "lose":
                    client.sendall(data)
                sent += len(data)
                if action == "cut" and sent > 1 << 20:
                    value()
                    return
