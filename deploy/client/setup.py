"""Finds the package, which is two directories up in a checkout, and beside this file in a source distribution."""

import os
import shutil

from setuptools import setup
from setuptools.command.sdist import sdist

ROOT = "" if os.path.isdir("kvstore") else "../../"


class SourceDistribution(sdist):
    """Copies the package into the distribution. setuptools would follow "../.." out of it."""

    def make_release_tree(self, base_dir, files):
        outside = [name for name in files if name.startswith("..")]
        super().make_release_tree(base_dir, [name for name in files if name not in outside])
        for name in outside:
            target = os.path.join(base_dir, os.path.relpath(name, ROOT))
            os.makedirs(os.path.dirname(target), exist_ok=True)
            shutil.copy2(name, target)


setup(package_dir={"kvstore": f"{ROOT}kvstore"}, cmdclass={"sdist": SourceDistribution})
