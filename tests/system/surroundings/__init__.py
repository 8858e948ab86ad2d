"""Measures how running programs recover from changes in their environment: the network, DNS names, passwords,
certificates, clocks, disks and members. Everything runs on emulated hosts (tools/launcher/hosts.py).

    python -m tests.system.surroundings [--only WORDS] [--limit SECONDS] [--record]
"""
