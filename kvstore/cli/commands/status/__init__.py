"""kvctl status and kvctl console, which show whether the parts and the sites of a host work."""
