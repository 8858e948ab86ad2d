"""Archives, repair and disaster recovery of real members."""
