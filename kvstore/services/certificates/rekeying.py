"""Moves the sites' certificates to a new secret after a leak, while no proxy is connected."""

import contextlib
from collections.abc import Iterable
from dataclasses import replace

from kvstore.client import Client, Op
from kvstore.services.certificates import keys
from kvstore.services.certificates.records import (
    ROOT,
    Account,
    Certificate,
    Order,
    account_key,
    decode,
    encode,
)
from kvstore.services.certificates.secret import Secret

_ISSUED, _ORDERS = f"{ROOT}issued/".encode(), f"{ROOT}orders/".encode()


async def rekey(client: Client, old_secrets: Iterable[Secret], new: Secret) -> None:
    """Encrypts the keys of issued certificates with `new`, so that they are served until their renewal, which this
    requests. Every other private key is deleted. Raises ClientError."""
    if not (await client.get(ROOT, prefix=True, count_only=True)).count:
        return
    # An account without a CA stays, because an empty store would accept keys from a proxy that has the old secret.
    await client.put(account_key(""), encode(Account(secret_id=new.id)))
    for kv in (await client.get(account_key(""), prefix=True)).kvs:
        if kv.key != account_key(""):
            await client.delete(kv.key)
    for kind in ("orders", "locks", "supplied"):
        await client.delete(f"{ROOT}{kind}/", prefix=True)
    by_id = {secret.id: secret for secret in old_secrets}
    for kv in (await client.get(_ISSUED, prefix=True)).kvs:
        writes = [Op.delete(kv.key)]
        with contextlib.suppress(KeyError, ValueError):  # A key that cannot be decrypted is useless.
            old = decode(Certificate, kv.value)
            key = keys.encrypt(keys.decrypt(old.key, by_id[old.secret_id]), new)
            # A CA may reject an order that claims to replace the certificate of another account.
            writes = [
                Op.put(kv.key, encode(replace(old, key=key, secret_id=new.id, renewal_id=""))),
                Op.put(_ORDERS + kv.key.removeprefix(_ISSUED), encode(Order(requested=True))),
            ]
        await client.txn([], writes)
