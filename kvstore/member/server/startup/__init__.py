"""Opens the data directory and finds the cluster when a member starts."""
