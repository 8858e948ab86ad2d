"""The hosts of a managed cluster as the store knows them: records, join tokens, enrollment, removal and CA rotation.

docs/development/decisions/0013-hosts.md has the design and the threat model.
"""
