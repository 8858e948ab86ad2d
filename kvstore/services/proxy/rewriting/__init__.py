"""Changes responses as the route options of their instances demand: adds headers, and compresses bodies."""
