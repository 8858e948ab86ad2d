"""A stub that a member started before an upgrade may launch. Exit status 3 makes that member serve all reads itself."""

if __name__ == "__main__":
    raise SystemExit(3)
