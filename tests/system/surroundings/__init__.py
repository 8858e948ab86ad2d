"""What happens to running programs when something around them changes: the network, names, passwords, certificates,
clocks, disks, members. Everything runs on machines of its own (tools/launcher/hosts.py).

    python -m tests.system.surroundings [--only WORDS] [--limit SECONDS] [--record]
"""
