"""The certificates of sites, which all built-in proxies share through the store.

    store ─► feed.py ─► selection.py ─► TLS handshake
      ▲         │
      │         ▼
      ├──── issuer.py ─► worker_process.py ═► worker.py ─► authority.py ─► CA
      └──── supplied.py ◄─ the user's files

    records.py    the keys and values in the store
    schedule.py   when to order, renew and retry
    write_back.py   restores certificates that the store has lost
    plain_hosts.py  the hosts that need no certificate
    agenda.py     the queue of sites
    attempt.py    one attempt for one site
    account.py    the ACME account and its pause
    causes.py     what an error of the CA is charged to
    probe.py      checks whether a name reaches a proxy; reachability.py repeats the check
    context.py    the TLS settings
    secret.py     the secret that encrypts private keys
    rekeying.py   replaces that secret
    keys.py       creates and encrypts private keys, and reads certificates

The worker is a child process. Only the worker imports `acme`, and the worker exits when idle. See
docs/development/decisions/0011-certificates.md.
"""
