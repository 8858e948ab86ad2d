"""The command `kvctl up`, and the parts of other commands that concern it. kvstore.up has its implementation."""
