"""The files of a host that its cluster manages, and how a host gets them: by joining or by adoption."""
