"""Fuzz tests of the HTTP/2 server, the built-in proxy and the parsers."""
