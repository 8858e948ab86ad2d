"""Virtual environments that contain only what a test installs."""

import os
import subprocess
import sys

PIP = ("-m", "pip", "--quiet", "--disable-pip-version-check")


class Environment:
    """A new virtual environment with these requirements, and without pip or setuptools."""

    def __init__(self, directory, *requirements):
        self.directory = directory
        self.programs = directory / "bin"
        self.variables = {"PATH": f"{self.programs}:{os.defpath}", "HOME": str(directory)}
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory], check=True)
        install = ["--python", self.programs / "python", "install", *requirements]
        subprocess.run([sys.executable, *PIP, *install], check=True, cwd=directory)
        (self.site_packages,) = directory.glob("lib/python*/site-packages")

    def python(self, *arguments, **variables):
        """Runs Python, and returns its output. Raises AssertionError if it fails."""
        result = subprocess.run(
            [self.programs / "python", "-P", *arguments],
            cwd=self.directory,
            env=self.variables | variables,
            capture_output=True,
            text=True,
            timeout=90,
        )
        assert result.returncode == 0, result.stderr
        return result.stdout
