"""The hosts whose CA and certificates are files in certs/, which is the layout of 0.2.0 and still the default."""
