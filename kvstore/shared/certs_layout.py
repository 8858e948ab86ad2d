"""The names that `kvctl certs` and a member's --certs-dir agree on."""

CA_CERT, CA_KEY = "ca.crt", "ca.key"
MEMBER_CERT, MEMBER_KEY = "member.crt", "member.key"

MEMBER_MARKER = "member.kvstore.invalid"
"""A subject alternative name that every member certificate has, and no client certificate. One CA signs both kinds, so
without this name any user could connect to the peer port as a member. The domain .invalid never resolves (RFC 6761)."""
