"""Builds the documentation website from the Markdown files in the repository."""
