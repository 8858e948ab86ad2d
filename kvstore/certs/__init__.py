"""A certificate authority in a directory, for `kvctl certs`."""
