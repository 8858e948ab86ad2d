"""What is beside the product.

demo/             make demo
programs.py       starts, reads and stops programs      python_page.py    docs/generated/python-reference.md
cluster.py        members on loopback, of any server    kvctl_page.py, kvstore_page.py  docs/generated/kvctl.md,
docs/generated/kvstore.md
"""
