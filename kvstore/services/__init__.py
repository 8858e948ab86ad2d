"""Service discovery: announces service instances and keeps proxies up to date with them."""
