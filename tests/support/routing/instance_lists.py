"""Generates the successive lists of instances that a router receives for the service `web`."""

from kvstore.catalog.instance import Instance, State


def random_instance(rng, size):
    """Returns one of `size` instances. Some of them share an IP address or a whole address."""
    return Instance(
        "web",
        f"i{rng.randrange(size)}",
        f"127.0.0.{1 + rng.randrange(size // 2)}:{rng.choice((9, 90))}",
        protocol=rng.choice(["http"] * 9 + ["grpc"]),
        weight=rng.choice([100] * 8 + [0, 7]),
        state=rng.choice([State.READY] * 4 + [State.DRAINING]),
    )


def instance_lists(rng, steps, size=12):
    current = {}
    for _ in range(steps):
        for _ in range(rng.choice((1, 1, 1, 2, 5))):
            one = random_instance(rng, size)
            current[one.id] = one
            if rng.random() < 0.3:
                del current[one.id]
        yield [current[name] for name in sorted(current)]
