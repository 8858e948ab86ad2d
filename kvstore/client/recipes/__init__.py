"""Recipes: locks, elections, barriers, queues, counters, groups and cached views, built on keys, leases and watches.

Client has a method for each recipe (methods.py). The key layout is that of etcd's Go recipes, so applications in both
languages can share a lock, election, barrier or queue.

own_keys.py  distinguishes a recipe's keys from other keys with the same prefix
leased.py    the base class of locks, semaphores and elections
lock.py      Lock, ReadLock, WriteLock, Semaphore
election.py  Leadership, and observing the leader
barrier.py   Barrier, DoubleBarrier
queue.py     Queue, PriorityQueue
counter.py   Counter
view.py      View: the keys of a prefix, kept up to date in memory
group.py     Group: group membership
"""

from kvstore.client.recipes.barrier import Barrier, DoubleBarrier
from kvstore.client.recipes.counter import Counter
from kvstore.client.recipes.election import Leader, Leadership
from kvstore.client.recipes.group import Group, GroupMember
from kvstore.client.recipes.leased import Leased
from kvstore.client.recipes.lock import Lock, ReadLock, Semaphore, WriteLock
from kvstore.client.recipes.queue import PriorityQueue, Queue
from kvstore.client.recipes.view import Change, View

__all__ = [
    "Barrier",
    "Change",
    "Counter",
    "DoubleBarrier",
    "Group",
    "GroupMember",
    "Leader",
    "Leadership",
    "Leased",
    "Lock",
    "PriorityQueue",
    "Queue",
    "ReadLock",
    "Semaphore",
    "View",
    "WriteLock",
]
