"""Turns measurements into statistics, tables and plots."""
