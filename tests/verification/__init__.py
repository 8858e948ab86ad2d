"""Runs all deep checks, and records their counts for docs/explanation/verification.md."""
