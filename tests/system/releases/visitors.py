"""Sends ten requests per second until its input ends, and prints each result: python visitors.py SITE ADDRESS..."""

import http.client
import itertools
import select
import sys
import threading


def visit(site, address, method):
    try:
        proxy = http.client.HTTPConnection(address, timeout=30)
        proxy.request(method, "/", headers={"Host": site})
        response = proxy.getresponse()
        result = response.read().decode() if response.status == 200 else f"failed-{response.status}"
    except (OSError, http.client.HTTPException) as error:
        result = f"failed-{type(error).__name__}"
    sys.stdout.write(f"{result}\n")


if __name__ == "__main__":
    for count, address in enumerate(itertools.cycle(sys.argv[2:])):
        threading.Thread(target=visit, args=(sys.argv[1], address, "GET" if count % 5 else "POST")).start()
        if select.select([sys.stdin], [], [], 0.1)[0]:
            break
