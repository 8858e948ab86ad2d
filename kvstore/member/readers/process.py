"""A member that was started before an upgrade launches this. Status 3 makes it serve all reads itself."""

if __name__ == "__main__":
    raise SystemExit(3)
