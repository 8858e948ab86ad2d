"""The Client class, which combines etcd's operations (etcd_api.py), value helpers (values.py) and recipes
(recipes/)."""

from typing import TYPE_CHECKING

from kvstore.client.recipes.methods import RecipeMethods
from kvstore.client.rpc import _hints


class Client(RecipeMethods):
    """A client for kvstore, and for etcd 3.4 or later. It connects on first use.

        async with Client("127.0.0.1:2379") as client:
            await client.put("greeting", "hello")

    A client can be used from any number of threads and event loops, and after a fork. A watch or lease belongs to the
    event loop in which it was created.

    The client accepts these settings:

    - `endpoints` (default "127.0.0.1:2379") is one HOST:PORT, or several as a list or separated by commas. The scheme
      `https://` enables TLS and `http://` disables it. Without a scheme, TLS is used if `tls` or `certs_dir` is set. A
      host name may resolve to several members. srv_endpoints() discovers endpoints in DNS.
    - `context` is the name of a context in kvctl's configuration file, which supplies the endpoints, certificates and
      login that other arguments do not give. "current" selects what kvctl would use, including its environment
      variables. Without `context`, the client reads neither the file nor the variables. A running client follows
      changes to the endpoints and certificates of its context.
    - `timeout_s` (default 5) is the time limit for an operation in seconds, including retries on other endpoints.
    - `dial_timeout_s` (default 2) is the time limit for one connection attempt.
    - `wait_for_endpoints` (default True) retries until `timeout_s` if no endpoint accepts connections, so that requests
      survive a restart of the store. With False, a request fails after one attempt on each endpoint. A watch
      fails in that way only until the client has connected for the first time.
    - `require_leader` (default True) makes a member that is cut off from the leader reject requests, so that the
      client tries another member.
    - `max_message_bytes` (default 2 GiB) is the size limit for responses. It also applies to requests unless
      `max_request_bytes` is set.
    - `keepalive_s` (default 10) is how long the server may be silent during a request before the client pings it, and 0
      disables pings. etcd closes connections that ping more often than every 5 seconds.
    - `keepalive_timeout_s` (default 5) is how long the client waits for the response to a ping before it closes the
      connection.
    - `tls` is a `Tls` object with the trusted CA and the client's certificate.
    - `certs_dir` is a directory with ca.crt, client.crt and client.key, as `kvctl certs` creates it. It replaces `tls`.
      Renewed files are used for the next connection.
    - `user` and `password` are the credentials to use if authentication is enabled. The client obtains and renews
      tokens automatically.
    - `token` is an existing token to use instead of `user` and `password`. A password or token that changes can be
      given as a function, which is called whenever the client logs in.
    - `interceptors` are functions that wrap each RPC, for metrics and tracing. See OutgoingCall.
    - `metadata` is request metadata that is sent with every RPC and stream.
    - `shuffle` (default True) tries the endpoints in random order, which spreads clients across the members. With
      False, they are tried in the given order.
    - `entropy` (default: a new `random.Random`) is the random number generator for shuffling."""

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            return _hints.missing_client_attribute(self, name, super())
