"""The web console at /console: its static files, and the samples that a member keeps for its charts. See README.md."""
