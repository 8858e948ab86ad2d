"""Switches the traffic of a service from one version, OLD, to another, NEW.

observer.py reads an Observation, decision.py derives the next step from it, and writes.py takes that step.
switch.py is the loop. releases/ deploys a Compose project with such switches.
"""
