"""Data directories of earlier versions, and the test that the current version reads everything in them."""
