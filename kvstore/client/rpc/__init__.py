"""Makes each RPC: endpoint selection, authentication tokens and retries."""
