"""The program in the image `shop`: python application.py web|worker|migrate.

Each role follows the files VERSION.ROLE-crashes and VERSION.ROLE-waits in /signals. A replica that waits fails its
check. A POST takes a second, and /hang responds once the file `hang` is gone. SIGTERM ends all requests immediately.
"""

import os
import signal
import socket
import sys
import threading
import time

ROLE, VERSION = sys.argv[1], os.environ["BUILD"]


def is_set(name):
    return os.path.exists(f"/signals/{VERSION}.{ROLE}-{name}")


def respond(client):
    with client:
        request = client.recv(65536)
        time.sleep(request.startswith(b"POST"))
        if b" /hang " in request:
            open("/signals/hanging", "w").close()
        while b" /hang " in request and os.path.exists("/signals/hang"):
            time.sleep(0.1)
        body, status = VERSION + os.environ.get("NOTE", ""), 500 if is_set("waits") else 200
        head = f"HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
        client.sendall((head + body).encode())


def main():
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    if is_set("crashes"):
        sys.exit(f"the {ROLE} of {VERSION} cannot start \x1b[2J")
    if ROLE == "migrate":
        for event in ("began", "ended"):
            with open("/signals/migrations", "a") as file:
                print(VERSION, event, file=file)
            while is_set("waits"):
                time.sleep(0.1)
    elif ROLE == "worker":
        signal.pause()
    else:
        server = socket.create_server(("", 8000))
        while True:
            threading.Thread(target=respond, args=server.accept()[:1]).start()


if __name__ == "__main__":
    main()
