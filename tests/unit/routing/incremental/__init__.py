"""Incremental results of the routers, compared with results that are computed from scratch."""
