"""The byte formats of records, requests and checksums."""
