"""The hosts of `kvctl up` in a managed cluster."""
