"""The web server that the examples in the documentation use."""
