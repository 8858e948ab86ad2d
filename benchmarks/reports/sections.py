"""The titles of the sections into which a report groups its figures."""

HEADLINE = "Real workloads"
MAINTENANCE = "Large values and maintenance"
WATCHES = "Watches during a deployment and after a restart"
ONE_HOST = "Three members on one host"
WITH_TLS = "With client and peer TLS"
EMULATED = "Emulated hosts, 1 ms apart"
