"""What the built-in proxy guarantees to each visitor, whatever its speed and whatever other visitors do."""
