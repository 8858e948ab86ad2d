"""Development tools. They import the product, and are imported by the benchmarks and the tests.

launcher/            starts programs, clusters, proxies and simulated hosts
demo/                `make demo`
site/                `make site`
release.py           the checks and checksums of `make release`
*_page.py            the generators of docs/generated/
code_blocks.py       extracts the code blocks of a manual page
sample_shop.py       sample data for the web console
system-packages.txt  the Debian packages that development needs; install-packages installs them
"""
