"""Tests of HTTP/2 and TLS between clients and the built-in proxy."""
