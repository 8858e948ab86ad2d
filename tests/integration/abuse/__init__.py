"""Denial-of-service attacks on a member, what they cost it, and whether others are served meanwhile."""
