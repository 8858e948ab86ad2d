"""The replicated state machine: commands, MVCC, watches, leases, alarms and LMDB. It does not use the network."""
