# run: --gpus 1 -- python PROGRAM; stuck: the main thread
"""A download without a timeout stops in the middle, before the program has printed anything."""

import http.server
import shutil
import threading
import urllib.request

from scenario import hangs_now


class Mirror(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(200)
        self.send_header("Content-Length", "100000000")
        self.end_headers()
        self.wfile.write(bytes(300_000))
        hangs_now()
        threading.Event().wait()


mirror = http.server.HTTPServer(("127.0.0.1", 0), Mirror)
threading.Thread(target=mirror.serve_forever, daemon=True).start()
with urllib.request.urlopen(f"http://127.0.0.1:{mirror.server_port}/weights") as response, open("weights.bin", "wb") as file:
    shutil.copyfileobj(response, file)
