"""Turns measurements into statistics, tables and a chart."""
