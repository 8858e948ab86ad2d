"""Certificate files that cannot be used are reported for as long as that lasts."""

import shutil

from kvstore.services.certificates.secret import Secret
from kvstore.services.certificates.supplied import SuppliedCertificates
from tools.launcher.certificates import Authority


def test_a_certificate_without_its_key_is_a_problem_until_the_key_follows(tmp_path):
    authority = Authority(tmp_path)
    old, new = (authority.issue(name, hosts=["shop.example"]) for name in ("old", "new"))
    supplied = SuppliedCertificates([(str(old.cert), str(old.key))], Secret("ab" * 32))
    shutil.copy(new.cert, old.cert)
    assert supplied._current() == supplied.by_name and str(old.cert) in supplied.problem
    shutil.copy(new.key, old.key)
    assert supplied._current() != supplied.by_name and not supplied.problem
