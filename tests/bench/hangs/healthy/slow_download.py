# run: --gpus 1 -- python PROGRAM; stuck: none
"""One read call downloads a file into memory from a slow mirror."""

import http.server
import threading
import time
import urllib.request

from scenario import lasting


class Mirror(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(200)
        self.end_headers()
        for _ in lasting():
            self.wfile.write(bytes(50_000))
            time.sleep(0.25)


mirror = http.server.HTTPServer(("127.0.0.1", 0), Mirror)
threading.Thread(target=mirror.serve_forever, daemon=True).start()
print("Downloading the data set")
with urllib.request.urlopen(f"http://127.0.0.1:{mirror.server_port}/train.tar") as response:
    print(len(response.read()), "bytes")
