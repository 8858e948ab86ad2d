"""Recipes: locks, elections, barriers, queues, counters, groups and cached views, built on keys, leases and watches.

Client has a method for each recipe (methods.py). The key layout is that of etcd's Go recipes, so applications in both
languages can share a lock, election, barrier or queue.

own_keys.py  distinguishes a recipe's keys from other keys with the same prefix
holds.py     tells apart the threads or tasks that share a lock or barrier
leased.py    the base class of locks, semaphores and elections
lock.py      Lock, ReadLock, WriteLock, Semaphore
election.py  Leadership, and observing the leader
singleton.py runs a function in one process at a time
_job.py      Job: a background job, with _periods.py and _job_thread.py
barrier.py   Barrier, DoubleBarrier
queue.py     Queue, PriorityQueue, with _backlog.py and _queue_keys.py
claims.py    Claim: acknowledged delivery from a queue, with _consumer.py
_receipts.py applies a queue's transactions exactly once
counter.py   Counter
view.py      View: the keys of a prefix, kept up to date in memory
snapshots.py ViewSnapshot: the state of a view at one revision
decoded.py   Decoded: a view as live settings, built by fields.py
registration.py Registration: a key that stays in the store
group.py     Group: group membership
"""

from kvstore.client.recipes._job import Job
from kvstore.client.recipes._life_cycle import LifeStatus
from kvstore.client.recipes.barrier import Barrier, DoubleBarrier
from kvstore.client.recipes.claims import Claim
from kvstore.client.recipes.counter import Counter
from kvstore.client.recipes.decoded import Decoded
from kvstore.client.recipes.election import Leader, Leadership
from kvstore.client.recipes.group import Group, GroupMember
from kvstore.client.recipes.leased import Leased
from kvstore.client.recipes.lock import Lock, ReadLock, Semaphore, WriteLock
from kvstore.client.recipes.queue import PriorityQueue, Queue
from kvstore.client.recipes.registration import Registration
from kvstore.client.recipes.snapshots import ViewSnapshot
from kvstore.client.recipes.view import Change, View

__all__ = [
    "Barrier",
    "Change",
    "Claim",
    "Counter",
    "Decoded",
    "DoubleBarrier",
    "Group",
    "GroupMember",
    "Job",
    "Leader",
    "Leadership",
    "Leased",
    "LifeStatus",
    "Lock",
    "PriorityQueue",
    "Queue",
    "ReadLock",
    "Registration",
    "Semaphore",
    "View",
    "ViewSnapshot",
    "WriteLock",
]
