"""The multi-version key space: writes, reads at a revision, quotas and compaction."""
