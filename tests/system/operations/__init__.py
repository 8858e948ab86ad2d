"""A seeded walk over an operator's actions, on real `kvctl up` hosts in network namespaces.

    model.py        what the guides promise about the cluster in its present state
    steps.py        which steps are possible in a state, and how a seed chooses among them
    hosts.py        the hosts, and the transcript of the commands that ran on them
    application.py  the application that writes keys, and the visitors of its site
    cluster.py      the hosts and the application together, and what can be observed of them
    actions.py      the commands of each step, as the guides give them
    recovery.py     the commands of the steps that recover a cluster
    checks.py       the four properties that must hold after each step
    walk.py         one walk, from the first host to the last check

The walk uses the product only as an operator can: through kvctl, the Python client and documented files.
"""
