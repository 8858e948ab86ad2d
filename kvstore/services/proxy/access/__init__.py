"""Keeps private sites private: enforces the address lists and passwords of instances."""
