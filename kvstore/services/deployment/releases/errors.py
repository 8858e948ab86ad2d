"""The errors of a deployment. Pure."""


class DeployFailed(Exception):
    """A deployment was refused or has failed. The argument is the message for the user."""


class HostDown(DeployFailed):
    """A host or its engine does not respond."""


class Interrupted(DeployFailed):
    """A signal has stopped the run."""


class LockLost(DeployFailed):
    """The connection that held the project's lock has ended."""
