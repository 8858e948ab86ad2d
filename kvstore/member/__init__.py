"""One member of a cluster: everything between a client's connection and the disk. This package does not depend on the
client, kvctl or the backup code."""
