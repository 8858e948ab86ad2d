"""The Python client as applications install and run it: the client-only wheel, under real application servers."""
