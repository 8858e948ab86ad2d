"""Code shared by members, clients and services: the data model of announced instances, and small utilities."""
