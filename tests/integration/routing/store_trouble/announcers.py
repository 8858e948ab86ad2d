"""Announces an instance of each named service, with the service's own user and client, until SIGTERM arrives.
Prints a line for each attempt to log in.

Usage: announcers.py ENDPOINTS ADDRESS SERVICE...
"""

import asyncio
import logging
import sys

from kvstore.catalog.instance import Instance
from kvstore.client import Client
from kvstore.services.readiness.registration import Registration

TTL_MS = 2_000
"""The default of `kvctl announce`."""


def password_of(service):
    return f"password of {service}"


async def announce(endpoints, address, service):
    def password():
        print(f"login of {service}", flush=True)
        return password_of(service)

    async with Client(endpoints, user=service, password=password) as client:
        registration = Registration(client, TTL_MS)
        registration.want(Instance(service, "one", address, routes=(f"{service}.example",)))
        await registration.run()


async def main(endpoints, address, *services):
    await asyncio.gather(*(announce(endpoints, address, service) for service in services))


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(message)s")
    asyncio.run(main(*sys.argv[1:]))
