"""A real store for tests: one member with its own data directory, on a free port of 127.0.0.1.

    from kvstore.testing import running_member

    with running_member() as member:
        with member.client() as client:
            client.put("greeting", "hello")

For pytest, add `pytest_plugins = ["kvstore.testing.fixtures"]` to conftest.py. Then use the fixture `kvstore_member`,
or `kvstore_endpoint` if only the address is needed.
"""

from kvstore.testing.member import MemberFailed, RunningMember, running_member

__all__ = ["MemberFailed", "RunningMember", "running_member"]
