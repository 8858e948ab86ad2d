"""Clusters, networks and load generators that the cases share."""
