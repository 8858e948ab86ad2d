"""kvctl's commands. main.py loads each on first use."""
