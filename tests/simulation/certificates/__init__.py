"""Runs real issuers in virtual time, with a simulated store, DNS and CA."""
