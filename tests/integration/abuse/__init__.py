"""Tests that limits bound the cost of denial-of-service attacks, and that other clients are still served."""
