"""Runs the commands that scripts repeat without loading click and protobuf."""
