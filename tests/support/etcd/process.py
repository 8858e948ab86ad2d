"""What tests/compat/stored takes from here. It is never changed, and so neither are these names."""

from tests.support.members import Member
from tests.support.programs import clean_environment, program_path

__all__ = ["Member", "clean_environment", "program_path"]
