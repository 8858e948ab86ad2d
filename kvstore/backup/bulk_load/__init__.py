"""Loads the versions of keys from etcd's database into LMDB, in bounded memory and on several cores.

etcd stores versions in the order of their revisions. kvstore also links each version to the previous version of its
key, and stores the newest versions in the order of their keys. An external sort provides both, so that LMDB only ever
appends and writes each page once. The load has three steps, each of which is divided into batches:

    index     for a range of revisions: validates the versions, describes each in the index file, and adds their sorted
              keys to the runs file
    keys      for a range of keys: reads that range from every run, adds the links to the index file, and appends the
              newest versions to the table `keys`
    history   for a range of revisions: appends the versions to the tables `history` and `checks`

A *run* is the sorted keys of one batch. Merging the runs completes the external sort.

The result is the same as if storage/process.py had committed the versions one by one. A version whose predecessor was
compacted has no link, as after a compaction by kvstore.

plan.py      divides the steps into batches
batches.py   processes one batch
workers.py   runs the batches in worker processes
"""
