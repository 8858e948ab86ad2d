"""Service registration and discovery for Python applications.

    async with announce("web", port=9000):       registers this process as an instance of web during the block
    async with Instances("web") as web:          lists the ready instances, and keeps the list up to date
        url = f"http://{web.pick().address}/"

Both also work with a plain `with` in applications that have no event loop. `kvctl announce` and `kvctl route` do the
same for applications in any language.
"""

from kvstore.catalog.instance import Instance, InvalidInstance
from kvstore.discovery.announce import announce
from kvstore.discovery.instances import Instances, NobodyReady

__all__ = ["Instance", "Instances", "InvalidInstance", "NobodyReady", "announce"]
