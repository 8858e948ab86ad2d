"""Simulates expiry holds with whole members and announcers on several hosts."""
