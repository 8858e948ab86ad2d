"""Backup, restore and the takeover from etcd. Snapshots use etcd's database format (kvstore/etcd_db).

New data directories
  restore.py           creates one from a snapshot or an archive, for `kvctl snapshot restore`
  offline.py           makes a snapshot of a stopped etcd
  new_directory.py     writes the state and the first log file
  staging/             builds the directory in a temporary location, and converts a database replayed from an archive
  import_etcd.py       converts etcd's buckets to the member's state
  bulk_load/           loads the versions of keys, on several cores

Reading an archive
  archive.py           opens it and chooses a history
  archive_time.py      resolves a time to a log position
  archive_replay.py    applies the log to a base snapshot
  point_in_time.py     combines these to reconstruct a past state
  archive_verify.py    reads every file and reports problems
  recover_keys.py      plans the recovery of archived keys into a running cluster
  guarded_writes.py    writes those keys, or those of `kvctl undo`, without overwriting concurrent changes

Taking over from etcd, in its data directory
  etcd_directory.py    opens the directory, or explains what prevents the takeover
  take_over.py         creates kvstore's data directory next to etcd's files, from etcd's database
  follow_etcd.py       copies etcd's log until etcd has stopped
  replay_etcd.py       translates the entries of that log
  verify_etcd/         compares the copy with etcd's database, and checks the entries that the database lacks
"""
