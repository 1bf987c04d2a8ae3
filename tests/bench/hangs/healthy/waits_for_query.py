# run: --gpus 1 -- python PROGRAM; stuck: none
"""A client waits for one long query. No process of the job holds the other end of its connection."""

import contextlib
import socket

from scenario import QUIET

server = socket.create_server(("127.0.0.1", 0))
print("querying the warehouse")
with socket.create_connection(server.getsockname(), QUIET) as connection, contextlib.suppress(TimeoutError):
    connection.sendall(b"SELECT 1")
    connection.recv(1)
print("done")
